// Probes for the rows of crates/abi/src/state/process.rs.
#include "state.h"

PROBE(UMASK) {
    umask(027);
    move_here();
    CALL(umask(0));
}
