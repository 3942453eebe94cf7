// Prints the version of the driver that it is linked with. With an argument, also passes a device to a child.
#include <stdio.h>

const char *initialize(void);
void share(void);

int main(int count, char **arguments) {
    puts(initialize());
    if (count > 1)
        share();
}
