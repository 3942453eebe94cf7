// Probes for the rows of crates/abi/src/state/shared.rs.
#include "state.h"

PROBE(UNSHARED_ANONYMOUS) {
    int *word = (int *)MUST(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    *word = 7;
    move_here();
    CALL(*word);
}
