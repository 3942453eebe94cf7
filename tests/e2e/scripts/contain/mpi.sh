mpicc -xc -o sum - <<'END'
#include <mpi.h>
#include <stdio.h>
int main(void) {
    int one = 1, sum;
    MPI_Init(NULL, NULL);
    MPI_Allreduce(&one, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%d\n", sum);
    return MPI_Finalize();
}
END
mpirun --allow-run-as-root --oversubscribe --mca mpi_yield_when_idle 1 -n 2 ./sum
