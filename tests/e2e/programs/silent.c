// A FUSE file system that reads requests but answers only FUSE_INIT.
#include "check.h"
#include <linux/fuse.h>
#include <sys/mount.h>

static char bytes[1 << 17];

int main(int count, char **arguments) {
    (void)count;
    int fd = MUST(open("/dev/fuse", O_RDWR));
    char options[100];
    snprintf(options, sizeof options, "fd=%d,rootmode=40000,user_id=0,group_id=0", fd);
    MUST(mount("silent", arguments[1], "fuse", 0, options));
    MUST(read(fd, bytes, sizeof bytes));
    struct fuse_in_header *asked = (void *)bytes;
    struct {
        struct fuse_out_header head;
        struct fuse_init_out init;
    } reply = {{sizeof reply, 0, asked->unique},
               {.major = FUSE_KERNEL_VERSION, .minor = FUSE_KERNEL_MINOR_VERSION, .max_write = 4096}};
    MUST(write(fd, &reply, sizeof reply));
    printf("mounted\n");
    fflush(stdout);
    // Discard requests until the file system is unmounted.
    while (read(fd, bytes, sizeof bytes) > 0)
        ;
    return 0;
}
