#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
int main(int count, char **names)
{
    char *maps[8];
    for (int i = 1; i < count; i++) maps[i] = mmap(0, 1 << 20, PROT_READ, MAP_SHARED, open(names[i], O_RDONLY), 0);
    for (long at = 0; at < 1 << 20; at += 4096)
        for (int i = 2; i < count; i++) {
            char *from = maps[1] + at, *to = maps[i] + at;
            long length = 4096;
#ifdef __x86_64__
            __asm__ volatile("repe cmpsb" : "+S"(from), "+D"(to), "+c"(length) : : "memory", "cc");
#else
            length = memcmp(from, to, length);
#endif
            if (length) printf("%ld of %s\n", at, names[i]);
        }
    puts("compared");
}
