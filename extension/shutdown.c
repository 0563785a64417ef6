/*
 * Lets a shutdown end before the kernel has freed shared_buffers.
 *
 * Without huge pages, that takes about a quarter of a second per gigabyte, and a switchover would wait
 * for it. The kernel frees the memory with its last mapping. So the postmaster maps one page a second
 * time. The memory is then freed late in its exit, when the node already sees the server as stopped.
 */
#include "postgres.h"

#include <sys/mman.h>
#include <unistd.h>

#include "shutdown.h"
#include "storage/ipc.h"
#include "storage/lwlock.h"

static shmem_startup_hook_type next_startup;

/* After a crash (code != 0), the postmaster may allocate new memory, so it must free the old. */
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
}
