// Stands in for the setuid nvidia-modprobe: `-c MINOR` makes a GPU's file or the control file, and `-u -c 0` that of unified memory.
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>

int main(int count, char **arguments) {
    const char *minor = arguments[count - 1];
    int is_memory = strcmp(arguments[1], "-u") == 0;
    char path[32];
    snprintf(path, sizeof path, "/dev/nvidia%s", is_memory ? "-uvm" : strcmp(minor, "255") == 0 ? "ctl" : minor);
    umask(0);
    return mknod(path, S_IFCHR | 0666, makedev(1, is_memory ? 5 : 9)) != 0;
}
