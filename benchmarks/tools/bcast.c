/* Broadcasts a file with MPI_Bcast: bcast SOURCE TARGET
 *
 * Rank 0 reads SOURCE, and each rank writes TARGET. Rank 0 prints the seconds until the last rank
 * has written it; the start of the ranks does not count.
 */
#include <err.h>
#include <mpi.h>
#include <stdio.h>
#include <time.h>

enum { PIECE_BYTES = 1 << 20, PAUSE_NS = 100000 };

/* Open MPI calls this while it polls (mpi_yield_when_idle). A rank that spins would take the CPU
 * from the other hosts and the links, which share this machine. */
int sched_yield(void) { return nanosleep(&(struct timespec){.tv_nsec = PAUSE_NS}, NULL); }

int main(int argc, char **argv) {
    static char piece[PIECE_BYTES];
    int rank, count = 0;
    FILE *source = NULL, *target;

    if (argc != 3) errx(2, "usage: bcast SOURCE TARGET");
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Bcast(&count, 1, MPI_INT, 0, MPI_COMM_WORLD); /* connects the ranks */
    MPI_Barrier(MPI_COMM_WORLD);

    double began_s = MPI_Wtime();
    if (rank == 0 && !(source = fopen(argv[1], "rb"))) err(1, "%s", argv[1]);
    if (!(target = fopen(argv[2], "wb"))) err(1, "%s", argv[2]);
    do {
        if (source) count = fread(piece, 1, PIECE_BYTES, source);
        if (source && ferror(source)) err(1, "%s", argv[1]);
        MPI_Bcast(&count, 1, MPI_INT, 0, MPI_COMM_WORLD);
        MPI_Bcast(piece, count, MPI_BYTE, 0, MPI_COMM_WORLD);
        if (fwrite(piece, 1, count, target) != (size_t)count) err(1, "%s", argv[2]);
    } while (count == PIECE_BYTES);
    if (fclose(target)) err(1, "%s", argv[2]);
    MPI_Barrier(MPI_COMM_WORLD);

    if (rank == 0) printf("%f\n", MPI_Wtime() - began_s);
    return MPI_Finalize();
}
