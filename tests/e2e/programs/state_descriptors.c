// Probes for the rows of crates/abi/src/state/descriptors.rs.
#include "state.h"

PROBE(REGULAR_FILE) {
    write_file("file", "abcdef");
    int fd = MUST(open("file", O_RDONLY));
    MUST(lseek(fd, 2, SEEK_SET));
    move_here();
    print_rest("file", fd);
}
