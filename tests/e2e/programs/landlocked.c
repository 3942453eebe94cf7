// landlocked COMMAND...: runs a command in a Landlock domain in which it cannot create directories. Exits with 77 without Landlock.
#include "check.h"
#include <linux/landlock.h>
#include <sys/prctl.h>

int main(int argc, char **argv) {
    struct landlock_ruleset_attr rules = {.handled_access_fs = LANDLOCK_ACCESS_FS_MAKE_DIR};
    int ruleset = syscall(SYS_landlock_create_ruleset, &rules, sizeof rules, 0);
    if (ruleset < 0)
        return 77;
    if (argc < 2 || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) || syscall(SYS_landlock_restrict_self, ruleset, 0))
        return 2;

    execvp(argv[1], argv + 1);
    return 127;
}
