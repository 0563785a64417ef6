/*
 * Commits that are visible although the standbys have not confirmed them (I3).
 *
 * PostgreSQL hides a commit while it waits for standbys. But the wait also ends if it is cancelled,
 * or if somebody clears synchronous_standby_names. A failover can lose such a commit, so nobody may
 * rely on it: neither its own client, nor a retry that finds the row and therefore writes nothing.
 */
#include "confirmation.h"

#include <sys/mman.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "lease.h"
#include "miscadmin.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/wait_event.h"

/* How often a waiting session looks at the confirmations, and when it tells its client why it waits. */
#define POLL_MS 10
#define EXPLAIN_AFTER_MS 2000

/* In shared memory: the end of the last commit that became visible without its confirmation. */
static pg_atomic_uint64 *unconfirmed_end;

/* Whether this session is in a commit that has to wait for standbys. */
static bool must_wait;

/* The value of log_min_messages outside of that commit. */
static int	usual_log_level;

static emit_log_hook_type next_emit_log;

/* The minor releases of May 2025 changed this field from a bool to a set of flags. */
#ifdef SYNC_STANDBY_DEFINED
#define STANDBYS_DEFINED (*(volatile uint8 *) &WalSndCtl->sync_standbys_status)
#else
#define STANDBYS_DEFINED (*(volatile uint8 *) &WalSndCtl->sync_standbys_defined)
#endif

/* Whether this server, which may be older or newer than the headers, has the flags. */
static bool has_flags;

static bool
server_has_flags(void)
{
	static const int first_minor[] = {18, 13, 9, 5};
	int			version = atoi(GetConfigOption("server_version_num", false, false));
	int			major = version / 10000;

	return major >= 18 || version % 10000 >= first_minor[major - 14];
}

bool
are_standbys_defined(void)
{
	return (has_flags ? STANDBYS_DEFINED & 2 : STANDBYS_DEFINED) != 0;
}

/* Whether commits of this session need standbys. Only the node can end that, through the lease file. */
static bool
needs_standbys(void)
{
	return synchronous_commit >= SYNCHRONOUS_COMMIT_REMOTE_WRITE &&
		(pg_atomic_read_u64(&lease->needs_standbys) != 0 || are_standbys_defined());
}

static bool
is_confirmed(XLogRecPtr end, int mode)
{
	return ((volatile XLogRecPtr *) WalSndCtl->lsn)[mode] >= end;
}

static void
note_unconfirmed(XLogRecPtr end)
{
	uint64		known = pg_atomic_read_u64(unconfirmed_end);

	/* The node's sessions are walsenders. It repeats a write to its event log that it has given up. */
	if (am_walsender)
		return;
	while (known < end && !pg_atomic_compare_exchange_u64(unconfirmed_end, &known, end))
		continue;
}

static void
on_log_message(ErrorData *error)
{
	/* PostgreSQL warns when it cancels a wait. No other hook runs before the commit becomes visible. */
	if (must_wait && error->elevel == WARNING)
		note_unconfirmed(MyProc->waitLSN);
	/* "Duplicate key" would tell a retry that its row is stored. An error cannot wait for standbys. */
	if (error->elevel == ERROR && error->sqlerrcode == ERRCODE_UNIQUE_VIOLATION && needs_standbys() &&
		!is_confirmed(pg_atomic_read_u64(unconfirmed_end), SYNC_REP_WAIT_FLUSH))
	{
		error->sqlerrcode = ERRCODE_T_R_SERIALIZATION_FAILURE;
		error->message = pstrdup("the conflicting row may belong to a commit that no standby has confirmed");
		error->hint = pstrdup("Repeat the transaction.");
	}
	if (next_emit_log)
		next_emit_log(error);
}

#if PG_VERSION_NUM >= 190000
#define OWN_LOG_LEVEL log_min_messages[MyBackendType]
#else
#define OWN_LOG_LEVEL log_min_messages
#endif

void
begin_confirmed_commit(void)
{
	must_wait = needs_standbys();
	usual_log_level = OWN_LOG_LEVEL;
	/* The hook sees only messages that are logged. */
	if (must_wait && (OWN_LOG_LEVEL > WARNING || OWN_LOG_LEVEL == LOG))
		OWN_LOG_LEVEL = WARNING;
}

void
end_confirmed_commit(void)
{
	if (must_wait)
		OWN_LOG_LEVEL = usual_log_level;
	must_wait = false;
}

bool
lacks_confirmation(XLogRecPtr end, bool is_commit)
{
	int			mode = SYNC_REP_WAIT_FLUSH;
	bool		lacks;

	if (synchronous_commit == SYNCHRONOUS_COMMIT_REMOTE_WRITE)
		mode = SYNC_REP_WAIT_WRITE;
	/* PostgreSQL waits for the replay of commits only. */
	else if (synchronous_commit == SYNCHRONOUS_COMMIT_REMOTE_APPLY && is_commit)
		mode = SYNC_REP_WAIT_APPLY;
	if (!must_wait || is_confirmed(end, mode))
		return false;
	/* While PostgreSQL holds this lock, it may be ending all waits because there are no standbys. */
	LWLockAcquire(SyncRepLock, LW_SHARED);
	lacks = needs_standbys() && !is_confirmed(end, mode);
	LWLockRelease(SyncRepLock);
	if (lacks)
		note_unconfirmed(end);
	return lacks;
}

void
await_visible_commits(void)
{
	XLogRecPtr	end = pg_atomic_read_u64(unconfirmed_end);

	/* A standby has to log in before it can confirm anything. */
	if (MyProcPort == NULL || am_walsender || !IsNormalProcessingMode() || RecoveryInProgress())
		return;
	for (int64 waited_ms = 0; needs_standbys(); waited_ms += POLL_MS)
	{
		/* Until the node has restored synchronous_standby_names, further commits may become visible. */
		if (!are_standbys_defined())
			end = pg_atomic_read_u64(unconfirmed_end);
		else if (is_confirmed(end, SYNC_REP_WAIT_FLUSH))
			return;
		if (waited_ms == EXPLAIN_AFTER_MS)
			ereport(NOTICE,
					(errmsg("waiting until a standby has confirmed an interrupted commit of another session"),
					 errhint("To read rows that a failover could lose, run SET synchronous_commit = local.")));
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, POLL_MS, WAIT_EVENT_SYNC_REP);
		ResetLatch(MyLatch);
		CHECK_FOR_INTERRUPTS();
	}
}

void
install_confirmation(void)
{
	unconfirmed_end = mmap(NULL, sizeof(*unconfirmed_end), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (unconfirmed_end == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	has_flags = server_has_flags();
	next_emit_log = emit_log_hook;
	emit_log_hook = on_log_message;
}
