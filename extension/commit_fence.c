/*
 * The commit fence, which prevents a primary without a lease from serving clients (invariant I5).
 *
 * Such a primary is usually just cut off for a moment, so its sessions wait instead of failing. They
 * continue when the lease is renewed, and end when the node or the guard kills the server. A session
 * waits at these points:
 *
 * - Before a statement starts, so that it has no side effects.
 * - Before each message with a result or an error, so that no stale read or lock is reported.
 * - Before the commit record is written. If this wait is canceled, the transaction aborts.
 * - Before the commit is acknowledged, because the lease can expire during the commit, for example
 *   when all processes are frozen. It is too late to abort at that point. If this wait is canceled,
 *   the client receives an error saying that the outcome is unknown, and the session is terminated.
 *
 * The last check also covers a commit whose wait for synchronous replication was canceled.
 * PostgreSQL would report success, even though a failover could lose the commit (see
 * confirmation.c).
 */
#include "postgres.h"

#include <sys/mman.h>

#include "access/xact.h"
#include "access/xlog.h"
#if PG_VERSION_NUM >= 150000
#include "access/xlogrecovery.h"
#endif
#include "client_hooks.h"
#include "commit_fence.h"
#include "confirmation.h"
#include "executor/executor.h"
#include "lease.h"
#include "miscadmin.h"
#include "port_activity.h"
#include "sessions.h"
#include "storage/ipc.h"
#include "storage/pmsignal.h"
#include "tcop/utility.h"
#include "utils/guc.h"
#include "utils/snapmgr.h"
#include "utils/wait_event.h"

/* How often a waiting session checks the lease. */
#define POLL_US 10000
#define NO_LIMIT PG_UINT64_MAX

bool		commit_fence = true;

CommitFacts *commit_facts;

/* Whether the next result sent by this session acknowledges a commit. */
static bool confirms_commit;

/* Whether that commit's wait for synchronous replication was canceled. */
static bool wait_canceled;

/* Whether the ReadyForQuery that follows the commit is still in the send buffer. */
static bool ready_is_unsent;

/* Whether a CommandComplete has been buffered since the commit, and may still be unsent. */
static bool success_is_buffered;

static const PQcommMethods *usual_methods;
static PQcommMethods checking_methods;

static const PQcommMethods *unfenced_methods;
static PQcommMethods fenced_methods;

static ClientAuthentication_hook_type next_authentication;
static ExecutorStart_hook_type next_executor_start;
static ProcessUtility_hook_type next_utility;

static inline bool
is_fenced(void)
{
	return commit_fence && !has_lease() && !RecoveryInProgress();
}

/*
 * Returns true once this server is not fenced, or false if the wait is interrupted or reaches
 * `limit`. It neither raises an error nor touches the latch, so it may be called from anywhere.
 */
static bool
sleep_while_fenced(uint64 limit)
{
	while (is_fenced())
	{
		if (QueryCancelPending || ProcDiePending || proc_exit_inprogress || boot_time() >= limit ||
			!PostmasterIsAlive())
			return false;
		pgstat_report_wait_start(PG_WAIT_EXTENSION);
		pg_usleep(POLL_US);
		pgstat_report_wait_end();
	}
	return true;
}

/* The nodes have few connections and retry whatever fails, so their sessions never wait. */
static bool
has_lease_after_waiting(void)
{
	return sleep_while_fenced(is_internal_session ? 0 : NO_LIMIT);
}

void
await_lease(void)
{
	if (has_lease_after_waiting())
		return;
	CHECK_FOR_INTERRUPTS();
	ereport(ERROR,
			(errcode(ERRCODE_READ_ONLY_SQL_TRANSACTION),
			 errmsg("this server has no valid lease"),
			 errdetail("Another member may have become the primary.")));
}

static inline bool
may_not_confirm(void)
{
	return confirms_commit && commit_fence && (wait_canceled || !has_lease_after_waiting());
}

/* Simulates a lost client connection, so that the session exits at the next safe point. */
static int
end_session(void)
{
	ClientConnectionLost = true;
	InterruptPending = true;
	return EOF;
}

/*
 * Whether an ErrorResponse or NoticeResponse only says that the statement was canceled or that the
 * server is going down (SQLSTATE class 57). Any other, such as a unique violation, can reveal data.
 */
static bool
reports_intervention(const char *fields)
{
	for (; *fields != '\0'; fields += strlen(fields) + 1)
	{
		if (*fields == PG_DIAG_SQLSTATE)
			return strncmp(fields + 1, "57", 2) == 0;
	}
	return false;
}

/* The other messages let a client log in, and get its prompt back after it has canceled a statement. */
static bool
is_result(char type, const char *message)
{
	/* A PANIC must not be delayed. */
	if (type == 'E' || type == 'N')
		return CritSectionCount == 0 && !reports_intervention(message);
	/* ParameterStatus, ReadyForQuery, Authentication, BackendKeyData. */
	return type != 'S' && type != 'Z' && type != 'R' && type != 'K';
}

/* Holds back results. The messages that follow a commit have been checked already. */
static int
fenced_putmessage(char type, const char *message, size_t length)
{
	if (is_result(type, message) && !confirms_commit && !has_lease_after_waiting())
	{
		CHECK_FOR_INTERRUPTS();
		return end_session();
	}
	return unfenced_methods->putmessage(type, message, length);
}

/* This is how a walsender sends changes to a subscriber. */
static void
fenced_putmessage_noblock(char type, const char *message, size_t length)
{
	if (has_lease_after_waiting())
		unfenced_methods->putmessage_noblock(type, message, length);
	else
		end_session();
}

static int
checked_flush(void)
{
	int			result;

	if (may_not_confirm())
		return end_session();
	result = usual_methods->flush();
	success_is_buffered = false;
	if (ready_is_unsent)
		confirms_commit = ready_is_unsent = false;
	return result;
}

static int
checked_flush_if_writable(void)
{
	return may_not_confirm() ? end_session() : usual_methods->flush_if_writable();
}

static int
checked_putmessage(char type, const char *message, size_t length)
{
	/* CommandComplete or ReadyForQuery. */
	bool		is_result = type == 'C' || type == 'Z';

	/*
	 * PostgreSQL flushes the send buffer whenever it fills up, so once a success message is
	 * buffered, every later message must be checked. Until then, checking here rather than at the
	 * flush merely gives the client a proper error instead of a closed connection. That is only
	 * worth the overhead if the commit has already waited for the disk.
	 */
	bool		is_checked_later = type == 'C' && !success_is_buffered && !wait_canceled &&
		synchronous_commit == SYNCHRONOUS_COMMIT_OFF;

	if (!is_checked_later && may_not_confirm())
	{
		/* Sending an error would also flush any buffered success message. */
		if (!is_result || success_is_buffered || CritSectionCount > 0 || IsTransactionState())
			return end_session();
		confirms_commit = false;
		ereport(FATAL,
				(errcode(ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN),
				 wait_canceled ?
				 errmsg("the wait for a standby was canceled during the commit") :
				 errmsg("this server's lease expired during the commit"),
				 errdetail("The transaction has committed locally, but might be lost in a failover."),
				 errhint("Reconnect to the primary and check whether the transaction took effect.")));
	}
	ready_is_unsent = ready_is_unsent || (confirms_commit && type == 'Z');
	success_is_buffered = success_is_buffered || (confirms_commit && type == 'C');
	return usual_methods->putmessage(type, message, length);
}

static void
checked_putmessage_noblock(char type, const char *message, size_t length)
{
	if (may_not_confirm())
		end_session();
	else
		usual_methods->putmessage_noblock(type, message, length);
}

static void
note_commit_end(XLogRecPtr end)
{
	uint64		known = pg_atomic_read_u64(&commit_facts->last_end);

	while (known < end && !pg_atomic_compare_exchange_u64(&commit_facts->last_end, &known, end))
		continue;
}

XLogRecPtr
last_commit_lsn(XLogRecPtr flushed)
{
	static bool is_first_call = true;

	/* Clients can read whatever the server had when it was promoted, or when it was started as a primary. */
	if (is_first_call)
	{
		XLogRecPtr	replayed = GetXLogReplayRecPtr(NULL);

		note_commit_end(replayed != InvalidXLogRecPtr ? replayed : flushed);
		is_first_call = false;
	}
	note_commit_end(readable_unconfirmed_end());
	return pg_atomic_read_u64(&commit_facts->last_end);
}

/*
 * Whether a failover has to keep this process's commit. The nodes and autovacuum simply repeat their work. A session
 * that does not wait for the standbys, although the cluster requires it, has given up that guarantee.
 */
static bool
must_be_kept(bool is_unconfirmed)
{
	return !is_internal_session && MyBackendType != B_AUTOVAC_WORKER && !is_unconfirmed && !skips_standbys();
}

/*
 * Starts checking outgoing messages after a commit whose WAL ends at `end`. The results of earlier
 * commits in the same query or procedure may still be unsent.
 */
static void
check_result(XLogRecPtr end, bool is_commit)
{
	bool		is_unconfirmed = is_missing_confirmation(end, is_commit);

	if (must_be_kept(is_unconfirmed))
	{
		/* This precedes the check of the lease, so the observer cannot miss an acknowledged commit. */
		note_commit_end(end);
		/* A commit over a Unix socket does not show that the port is reachable. */
		if (MyProcPort != NULL && MyProcPort->raddr.addr.ss_family != AF_UNIX)
			pg_atomic_fetch_add_u64(&commit_facts->count, 1);
	}
	/* Background processes have no client. */
	if (MyProcPort == NULL)
		return;
	if (usual_methods == NULL)
	{
		usual_methods = PqCommMethods;
		checking_methods = *usual_methods;
		checking_methods.flush = checked_flush;
		checking_methods.flush_if_writable = checked_flush_if_writable;
		checking_methods.putmessage = checked_putmessage;
		checking_methods.putmessage_noblock = checked_putmessage_noblock;
		PqCommMethods = &checking_methods;
	}
	wait_canceled = (confirms_commit && wait_canceled) || is_unconfirmed;
	success_is_buffered = confirms_commit && success_is_buffered;
	confirms_commit = true;
	ready_is_unsent = false;
}

static void
before_commit(bool has_xid)
{
	/*
	 * An INSERT can conflict with a row that became visible after the statement started, so wait
	 * again here. SET and SHOW are exempt because they take no snapshot.
	 */
	if (FirstSnapshotSet)
		await_visible_commits();
	if (has_xid)
		await_lease();
	/* A transaction that wrote no WAL (say, only to temporary tables) does not wait for standbys. */
	if (has_xid && XactLastRecEnd != 0)
		begin_confirmed_commit();
}

static void
on_transaction(XactEvent event, void *unused)
{
	bool		has_xid = commit_fence && TransactionIdIsValid(GetTopTransactionIdIfAny());

	if (has_xid && event == XACT_EVENT_COMMIT)
		check_result(XactLastCommitEnd, true);
	else if (has_xid && event == XACT_EVENT_PREPARE)
		/* The end of the PREPARE record is no longer available, so use its start. */
		check_result(ProcLastRecPtr + 1, false);
	end_confirmed_commit();
	if (commit_fence && (event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE))
		before_commit(has_xid);
}

/*
 * A new client could wait like the others, but it may be looking for the primary among several
 * hosts. Once another member may have been elected, the login therefore fails with the error of a
 * server that is starting up, which makes drivers try the next host.
 */
static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	if (status != STATUS_OK || is_internal_session)
		return;
	if (!sleep_while_fenced(pg_atomic_read_u64(&lease->logins_wait_until)))
		ereport(FATAL,
				(errcode(ERRCODE_CANNOT_CONNECT_NOW),
				 errmsg("this server has no valid lease"),
				 errdetail("Another member may have become the primary.")));
	unfenced_methods = PqCommMethods;
	fenced_methods = *unfenced_methods;
	fenced_methods.putmessage = fenced_putmessage;
	fenced_methods.putmessage_noblock = fenced_putmessage_noblock;
	PqCommMethods = &fenced_methods;
}

static void
on_executor_start(QueryDesc *query, int flags)
{
	if (!is_internal_session)
		await_lease();
	/* The query has already taken its snapshot. */
	if (commit_fence)
		await_visible_commits();
	if (next_executor_start)
		next_executor_start(query, flags);
	else
		standard_ExecutorStart(query, flags);
}

static void
on_utility(PlannedStmt *planned, const char *text, bool read_only_tree,
		   ProcessUtilityContext context, ParamListInfo parameters, QueryEnvironment *environment,
		   DestReceiver *destination, QueryCompletion *completion)
{
	Node	   *statement = planned->utilityStmt;
	bool		ends_prepared = false;
	bool		is_commit = false;

	/* A check at commit would be too late for commands like DROP DATABASE, which delete files first. */
	if (!is_internal_session)
		await_lease();
	if (IsA(statement, TransactionStmt))
	{
		/* The transaction that runs these commands has no XID of its own. */
		TransactionStmtKind kind = ((TransactionStmt *) statement)->kind;

		is_commit = kind == TRANS_STMT_COMMIT_PREPARED;
		ends_prepared = commit_fence && (is_commit || kind == TRANS_STMT_ROLLBACK_PREPARED);
		if (ends_prepared)
		{
			/*
			 * A retrying client would take "does not exist" to mean that its first attempt
			 * succeeded.
			 */
			await_visible_commits();
			await_lease();
			begin_confirmed_commit();
		}
	}
	if (next_utility)
		next_utility(planned, text, read_only_tree, context, parameters, environment, destination,
					 completion);
	else
		standard_ProcessUtility(planned, text, read_only_tree, context, parameters, environment,
								destination, completion);
	if (ends_prepared)
		check_result(XactLastRecEnd, is_commit);
}

static const char *
show_state(void)
{
	note_port_activity();
	return RecoveryInProgress() ? "standby" : has_lease() ? "primary" : "fenced";
}

void
define_commit_fence_settings(void)
{
	static char *state;

	/* A setting rather than a function, so that a standby's node can read it without a database. */
	DefineCustomStringVariable("pg_replica.state",
							   "Shows whether this server is a primary, a standby, or a fenced primary without a lease.",
							   NULL, &state, "", PGC_INTERNAL, 0, NULL, NULL, show_state);
	DefineCustomBoolVariable("pg_replica.commit_fence",
							 "Makes clients wait while this server is a primary without a lease.",
							 "Disable this only for repairs, because two servers could then accept writes.",
							 &commit_fence, true, PGC_SUSET, 0, NULL, NULL, NULL);
}

void
install_commit_fence(void)
{
	commit_facts = mmap(NULL, sizeof(*commit_facts), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (commit_facts == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	install_confirmation();
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
	next_executor_start = ExecutorStart_hook;
	ExecutorStart_hook = on_executor_start;
	next_utility = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
	RegisterXactCallback(on_transaction, NULL);
}
