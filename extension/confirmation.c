/*
 * Handles commits that become visible before the standbys have confirmed them (invariant I3).
 *
 * PostgreSQL keeps a commit invisible while it waits for synchronous replication, but stops waiting
 * if the query is canceled or synchronous_standby_names is cleared. A failover can lose such a
 * commit, so no client must be allowed to rely on it.
 *
 * That includes other sessions. Suppose a client times out, cancels its INSERT, and retries on a
 * new connection with ON CONFLICT DO NOTHING. The retry finds the row and writes nothing, so
 * PostgreSQL would report success immediately, even though the row exists only on the primary.
 */
#include "confirmation.h"

#include <sys/mman.h>

#include "access/xact.h"
#include "access/xlog.h"
#include "client_hooks.h"
#include "lease.h"
#include "miscadmin.h"
#include "replication/syncrep.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "sessions.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/wait_event.h"

/* Polling interval of a waiting session, and the delay before it sends its client a notice. */
#define POLL_MS 10
#define EXPLAIN_AFTER_MS 2000

/* End LSN of the latest commit that became visible while unconfirmed. In shared memory. */
static pg_atomic_uint64 *unconfirmed_end;

/* Whether this session is in a commit that has to wait for standbys. */
static bool must_wait;

/* Saved log_min_messages, to be restored after the commit. */
static int	usual_log_level;

static const PQcommMethods *usual_methods;
static PQcommMethods converting_methods;

static ClientAuthentication_hook_type next_authentication;
static emit_log_hook_type next_emit_log;

/* The minor releases of May 2025 changed this field from a bool to a set of flags. */
#ifdef SYNC_STANDBY_DEFINED
#define STANDBYS_DEFINED (*(volatile uint8 *) &WalSndCtl->sync_standbys_status)
#else
#define STANDBYS_DEFINED (*(volatile uint8 *) &WalSndCtl->sync_standbys_defined)
#endif

/*
 * Whether the running server uses flags. Its minor version may differ from the one we were built
 * for.
 */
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

/*
 * Whether this session's commits must be confirmed by standbys. Clearing synchronous_standby_names
 * does not lift the requirement until the node has also cleared it in the lease file.
 */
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

	/* The node retries an abandoned write to the event log, so no client has to wait for it. */
	if (is_internal_session)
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
	if (next_emit_log)
		next_emit_log(error);
}

/*
 * Whether this ErrorResponse is a constraint violation (class 23), or was raised in PL/pgSQL (class
 * P0), where functions often reword such a violation. Its fields are strings with a type letter.
 */
static bool
may_report_conflict(const char *message)
{
	while (*message != '\0' && *message != PG_DIAG_SQLSTATE)
		message += strlen(message) + 1;
	return strncmp(message, "C23", 3) == 0 || strncmp(message, "CP0", 3) == 0;
}

/*
 * A retrying client would take "duplicate key" to mean that its row is safely stored. The same goes
 * for exclusion and foreign key constraints. We cannot wait for standbys while reporting an error,
 * so we send a retryable one instead.
 */
static int
converting_putmessage(char type, const char *message, size_t length)
{
	static const char retry[] = "SERROR\0VERROR\0C40001\0"
		"Mthe conflicting row may belong to a commit that no standby has confirmed\0"
		"HRetry the transaction.\0";

	if (type == 'E' && may_report_conflict(message) && needs_standbys() &&
		!is_confirmed(pg_atomic_read_u64(unconfirmed_end), SYNC_REP_WAIT_FLUSH))
		return usual_methods->putmessage(type, retry, sizeof(retry));
	return usual_methods->putmessage(type, message, length);
}

static void
on_authentication(Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	usual_methods = PqCommMethods;
	converting_methods = *usual_methods;
	converting_methods.putmessage = converting_putmessage;
	PqCommMethods = &converting_methods;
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
is_missing_confirmation(XLogRecPtr end, bool is_commit)
{
	int			mode = SYNC_REP_WAIT_FLUSH;
	bool		lacks;

	if (synchronous_commit == SYNCHRONOUS_COMMIT_REMOTE_WRITE)
		mode = SYNC_REP_WAIT_WRITE;
	/* PostgreSQL honors remote_apply only for commit records. */
	else if (synchronous_commit == SYNCHRONOUS_COMMIT_REMOTE_APPLY && is_commit)
		mode = SYNC_REP_WAIT_APPLY;
	if (!must_wait || is_confirmed(end, mode))
		return false;
	/* The lock holder may be releasing all waiters because synchronous replication was disabled. */
	LWLockAcquire(SyncRepLock, LW_SHARED);
	lacks = needs_standbys() && !is_confirmed(end, mode);
	LWLockRelease(SyncRepLock);
	if (lacks)
		note_unconfirmed(end);
	return lacks;
}

bool
skips_standbys(void)
{
	return pg_atomic_read_u64(&lease->needs_standbys) != 0 && synchronous_commit < SYNCHRONOUS_COMMIT_REMOTE_WRITE;
}

XLogRecPtr
readable_unconfirmed_end(void)
{
	XLogRecPtr	end = pg_atomic_read_u64(unconfirmed_end);
	bool		readers_wait = pg_atomic_read_u64(&lease->needs_standbys) != 0 || are_standbys_defined();

	return !readers_wait || is_confirmed(end, SYNC_REP_WAIT_FLUSH) ? end : InvalidXLogRecPtr;
}

void
await_visible_commits(void)
{
	XLogRecPtr	end = pg_atomic_read_u64(unconfirmed_end);

	/* A standby has to log in before it can confirm anything, and may need the nodes to rewind it first. */
	if (MyProcPort == NULL || am_walsender || is_internal_session || !IsNormalProcessingMode() || RecoveryInProgress())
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
					(errmsg("waiting for a standby to confirm another session's interrupted commit"),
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
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
}
