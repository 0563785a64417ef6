/*
 * Two small additions to walsenders: they publish their names for the observer, and those that only run statements
 * for a node are not woken by commits.
 */
#include "observer.h"

#include <sys/mman.h>

#include "access/xact.h"
#include "client_hooks.h"
#include "postmaster/postmaster.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "setting_hooks.h"
#include "storage/proc.h"

/*
 * In shared memory: the application_name of the walsender that owns each PGPROC. PostgreSQL offers these names only as
 * part of a copy of all of pg_stat_activity, which is expensive with hundreds of sessions.
 */
static NameData *names;

static bool never_streams;

static GucStringAssignHook usual_name_assignment;
static ClientAuthentication_hook_type next_authentication;

static void
publish_name(const char *name)
{
	if (am_walsender && MyProc != NULL)
		strlcpy(NameStr(names[MyProc - ProcGlobal->allProcs]), name, NAMEDATALEN);
}

static void
assign_name(const char *name, void *extra)
{
	publish_name(name);
	usual_name_assignment(name, extra);
}

/* Clears the name, which could be left over from a standby that used the same PGPROC. */
static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	publish_name("");
}

/* The name is empty if the process has exited. A standby sets its name once, before it starts streaming. */
void
copy_walsender_name(int pid, char name[NAMEDATALEN])
{
	name[0] = '\0';
	for (int i = MaxBackends - max_wal_senders; i < MaxBackends; i++)
	{
		/* Unlike the PGPROC's own pid, this one is cleared on exit in every version. */
		volatile int *owner = &ProcGlobal->allProcs[i].procLatch.owner_pid;

		if (*owner != pid)
			continue;
		pg_read_barrier();
		memcpy(name, NameStr(names[i]), NAMEDATALEN);
		pg_read_barrier();
		name[*owner == pid ? NAMEDATALEN - 1 : 0] = '\0';
		return;
	}
}

#if PG_VERSION_NUM < 160000
/*
 * The nodes' sessions are walsenders, so that clients cannot use up their slots. Before PostgreSQL 16, every WAL flush
 * wakes every walsender, even an idle one. A walsender is skipped only if its slot in shared memory
 * has no latch. No hook runs when the slot is assigned, so the session's first statement clears the latch.
 */
static void
stop_wakeups(XactEvent event, void *unused)
{
	if (!never_streams || MyWalSnd == NULL)
		return;
	SpinLockAcquire(&MyWalSnd->mutex);
	MyWalSnd->latch = NULL;
	SpinLockRelease(&MyWalSnd->mutex);
}
#endif

void
define_walsender_setting(void)
{
	DefineCustomBoolVariable("pg_replica.never_streams",
							 "Declares that this replication connection only runs statements.",
							 "Set automatically by pg_replica.",
							 &never_streams, false, PGC_BACKEND, GUC_DISALLOW_IN_FILE, NULL, NULL, NULL);
}

void
install_walsender_hooks(void)
{
	struct config_string *name = BUILT_IN_SETTING(string, "application_name");

	/* The number of processes is not known yet. Pages that are never touched cost nothing. */
	names = mmap(NULL, MAX_BACKENDS * sizeof(*names), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (names == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	usual_name_assignment = name->assign_hook;
	name->assign_hook = assign_name;
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
#if PG_VERSION_NUM < 160000
	RegisterXactCallback(stop_wakeups, NULL);
#endif
}
