// Probes for the rows of crates/abi/src/state/memory.rs.
#include "state.h"

PROBE(HEAP) {
    char *text = strdup("kept");
    move_here();
    puts(text);
}
