/*
 * Keeps the cost of unmapping shared_buffers from disturbing a switchover. Without huge pages, every
 * session pays that cost for the pages it has used, and the last process also has to free them.
 */
#include "postgres.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

#include "client_hooks.h"
#include "replication/walsender.h"
#include "shutdown.h"
#include "storage/ipc.h"
#include "storage/lwlock.h"
#include "utils/pidfile.h"

/*
 * Leaves an exiting session about a tenth of a walsender's share of the CPU. A larger increment would
 * prolong the shutdown on a host where other programs keep the CPU busy.
 */
#define EXIT_NICE_INCREMENT 10

static shmem_startup_hook_type next_startup;
static void (*next_authentication) (struct Port *, int);

/* The postmaster updates the last line of its lock file before it terminates the sessions. */
static bool
server_is_stopping(void)
{
	char		content[BLCKSZ];
	ssize_t		length;
	int			file = open("postmaster.pid", O_RDONLY);

	if (file < 0)
		return false;
	length = read(file, content, sizeof(content) - 1);
	close(file);
	if (length < 0)
		return false;
	content[length] = '\0';
	return strstr(content, "\n" PM_STATUS_STOPPING "\n") != NULL;
}

/*
 * Lowers the priority of a session that a shutdown has terminated.
 *
 * Hundreds of exiting sessions can starve the walsenders for longer than wal_receiver_timeout. The
 * standbys then disconnect, and because a stopping server accepts no connection, they never receive
 * the shutdown checkpoint that a switchover needs. This callback runs after the session has released
 * its locks and its slot in shared memory, so only the postmaster still waits for it.
 */
static void
yield_to_walsenders(int code, Datum unused)
{
	if (code != 0 && server_is_stopping())
		(void) setpriority(PRIO_PROCESS, 0, getpriority(PRIO_PROCESS, 0) + EXIT_NICE_INCREMENT);
}

static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	if (!am_walsender)
		on_proc_exit(yield_to_walsenders, 0);
}

/*
 * Lets a shutdown end before the kernel has freed shared_buffers, which takes about a quarter of a
 * second per gigabyte. The kernel frees the memory with its last mapping, so the postmaster maps one
 * page a second time. The memory is then freed late in its exit, when the node already sees the server
 * as stopped.
 *
 * After a crash (code != 0), the postmaster may allocate new memory, so it must free the old.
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
	next_startup = shmem_startup_hook;
	shmem_startup_hook = on_startup;
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
}
