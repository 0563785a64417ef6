/*
 * Keeps the cost of unmapping shared_buffers from disturbing a switchover. Without huge pages, every
 * session pays that cost for the pages it has used, and the last process also has to free them.
 */
#include "postgres.h"

#include <fcntl.h>
#include <sched.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/shm.h>
#include <unistd.h>

#include "client_hooks.h"
#include "shutdown.h"
#include "storage/fd.h"
#include "storage/ipc.h"
#include "storage/lwlock.h"
#include "storage/pg_shmem.h"
#include "utils/pidfile.h"

/* A session with fewer page faults has mapped so little that it exits within a few milliseconds. */
#define LARGE_SESSION_PAGE_FAULTS 2000

/* Unmapping fewer shared pages than this takes about a millisecond. Huge pages are not counted. */
#define MANY_SHARED_PAGES 8000

/* How long the memory of a shut-down server stays mapped, so that a switchover can finish first. */
#define UNMAP_DELAY_SECONDS 2

/* A container may see many more cores than its CPU quota allows it to use. */
#define CONCURRENT_EXITS_MAX 16

/* An anonymous file that all processes inherit. Each of its first bytes serves as one lock. */
static int	exit_locks = -1;
static int	concurrent_exits = 1;

static shmem_startup_hook_type next_startup;
static ClientAuthentication_hook_type next_authentication;

/*
 * Makes large sessions take turns to exit, one per core.
 *
 * 380 sessions that have each read 1.6 GB of shared_buffers need about 15 s of CPU time to exit. If they are all
 * runnable at once, nothing else gets the CPU in that time: the node cannot renew its lease, and the standbys time
 * out before they receive the shutdown checkpoint. A lower priority does not help, because each session is in its own
 * scheduling group on many kernels.
 *
 * The kernel releases a file lock only after it has unmapped the memory of the exiting process, so the lock covers
 * exactly the expensive part. By now the session has released its PostgreSQL locks and its connection slot.
 */
static void
wait_for_turn_to_exit(void)
{
	struct flock turn = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = MyProcPid % concurrent_exits, .l_len = 1};

	/* If this fails, the process simply exits out of turn. */
	(void) fcntl(exit_locks, F_SETLKW, &turn);
}

/* Reads the beginning of a file. The result is empty if that fails. */
static const char *
read_start(const char *path)
{
	static char text[4 * MAXPGPATH];
	int			file = open(path, O_RDONLY);
	ssize_t		length = read(file, text, sizeof(text) - 1);

	close(file);
	text[Max(length, 0)] = '\0';
	return text;
}

static bool
would_delay_shutdown(void)
{
	unsigned long shared_pages = 0;

	(void) sscanf(read_start("/proc/self/statm"), "%*u %*u %lu", &shared_pages);
	return shared_pages >= MANY_SHARED_PAGES && strstr(read_start("postmaster.pid"), "\n" PM_STATUS_STOPPING) != NULL;
}

/* Runs in the address space of a session that has exited, and holds on to nothing else. */
static int
unmap_later(void *unused)
{
	/* PostgreSQL opens a few files beyond its limit, such as the client's socket. */
	for (int file = 0; file < 2 * max_files_per_process; file++)
		if (file != exit_locks)
			close(file);
	sleep(UNMAP_DELAY_SECONDS);
	wait_for_turn_to_exit();
	return 0;
}

/*
 * Leaves the session's address space to a new process, so that the session itself exits at once.
 *
 * The postmaster writes the shutdown checkpoint only after all sessions have exited, and the kernel unmaps an address
 * space when its last user exits. The new process is not a child of the postmaster, and runs no PostgreSQL code.
 */
static bool
leave_memory_behind(void)
{
	static char stack[64 * 1024] pg_attribute_aligned(16);
	sigset_t	signals;

	sigfillset(&signals);
	sigprocmask(SIG_SETMASK, &signals, NULL);
	/* The node and the next postmaster recognize the server's processes by these two properties. */
	if (chdir("/") < 0 || shmdt(UsedShmemSegAddr) < 0)
		return false;
	return clone(unmap_later, stack + sizeof(stack), CLONE_VM | SIGCHLD, NULL) > 0;
}

static void
on_session_exit(void)
{
	struct rusage usage;

	if (getrusage(RUSAGE_SELF, &usage) < 0 || usage.ru_minflt < LARGE_SESSION_PAGE_FAULTS)
		return;
	if (!would_delay_shutdown() || !leave_memory_behind())
		wait_for_turn_to_exit();
}

static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	(void) atexit(on_session_exit);
}

/*
 * Lets a shutdown finish before the kernel has freed shared_buffers, which takes about a quarter of a
 * second per gigabyte. The kernel frees the memory with its last mapping, so the postmaster maps one
 * page a second time. The memory is then freed late in its exit, when the node already sees the server
 * as stopped.
 *
 * After a crash (code != 0), the postmaster may allocate new memory, so it must free the old segment.
 */
static void
keep_memory_mapped(int code, Datum unused)
{
	size_t		page = sysconf(_SC_PAGESIZE);

	/* Any page will do. With huge pages, this fails and is not needed. */
	if (code == 0)
		(void) mremap((void *) TYPEALIGN_DOWN(page, MainLWLockArray), 0, page, MREMAP_MAYMOVE);
}

/* Callbacks run in reverse order, so this one comes before PostgreSQL unmaps its memory. */
static void
on_startup(void)
{
	if (next_startup)
		next_startup();
	on_shmem_exit(keep_memory_mapped, 0);
}

void
install_short_shutdown(void)
{
	cpu_set_t	cores;

	if (sched_getaffinity(0, sizeof(cores), &cores) == 0)
		concurrent_exits = Min(CPU_COUNT(&cores), CONCURRENT_EXITS_MAX);
	exit_locks = memfd_create("pg_replica exits", MFD_CLOEXEC);
	next_startup = shmem_startup_hook;
	shmem_startup_hook = on_startup;
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
}
