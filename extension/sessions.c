/*
 * Records whose session each server process runs, so that the observer can name the walsenders and terminate clients.
 *
 * PostgreSQL offers this information only as part of a copy of all of pg_stat_activity, which is expensive with
 * hundreds of sessions, and which identifies a role by an OID that only the catalogs can resolve.
 */
#include "sessions.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <sys/mman.h>

#include "access/xact.h"
#include "client_hooks.h"
#include "miscadmin.h"
#include "port_activity.h"
#include "postmaster/postmaster.h"
#include "replication/walsender.h"
#include "replication/walsender_private.h"
#include "setting_hooks.h"
#include "storage/proc.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"

/* Linux 6.15 added this option. */
#ifndef TCP_RTO_MAX_MS
#define TCP_RTO_MAX_MS 44
#endif

#define STANDBY_PREFIX "pg_replica_n"

/* The number of logins that may be waiting for a password. Members use certificates instead. */
#define STALLED_LOGINS_MAX 10
#define STALLED_LOGINS_LOG_INTERVAL_MS 10000

/* PostgreSQL gives the first PGPROCs to ordinary backends, and those just below MaxBackends to walsenders. */
#define FIRST_WALSENDER (MaxBackends - max_wal_senders)

typedef struct Session
{
	/* The last process that authenticated in this PGPROC. If another one owns it now, that one is still logging in. */
	int			pid;
	bool		is_internal;
	bool		is_remote_client;
	/* Whether that client has not answered the last keepalive probe (see port_activity.c). */
	bool		awaits_answer;
	/* A process whose login must be refused when its authentication ends. */
	int			refused_pid;
	NameData	application_name;
} Session;

/* In shared memory: one entry for each PGPROC. */
static Session *sessions;

bool		is_internal_session;

static bool never_streams;

static GucStringCheckHook usual_name_check;
static GucStringAssignHook usual_name_assignment;
static ClientAuthentication_hook_type next_authentication;

static Session *
my_session(void)
{
	return &sessions[MyProc - ProcGlobal->allProcs];
}

/* Unlike the PGPROC's own pid, this one is cleared on exit in every version. */
static int
owner_of(int index)
{
	return *(volatile int *) &ProcGlobal->allProcs[index].procLatch.owner_pid;
}

/*
 * TCP doubles its pause after each retransmission, so commits could wait twice as long as the network was down. The
 * first option prevents that while little data is in flight, and the second on newer kernels. Failures are harmless.
 */
static void
limit_retransmission_backoff(struct Port *port)
{
	int			on = 1;
	int			longest_pause_ms = 1000;

	(void) setsockopt(port->sock, IPPROTO_TCP, TCP_THIN_LINEAR_TIMEOUTS, &on, sizeof(on));
	(void) setsockopt(port->sock, IPPROTO_TCP, TCP_RTO_MAX_MS, &longest_pause_ms, sizeof(longest_pause_ms));
}

static void
on_authentication(struct Port *port, int status)
{
	if (next_authentication)
		next_authentication(port, status);
	if (status != STATUS_OK)
		return;
	is_internal_session = strcmp(port->user_name, "replica_keeper") == 0 ||
		strcmp(port->user_name, "replica_streamer") == 0;
	if (is_internal_session && am_walsender)
		limit_retransmission_backoff(port);
	begin_port_activity(port);
	my_session()->is_internal = is_internal_session;
	my_session()->is_remote_client = is_remote_client;
	my_session()->awaits_answer = false;
	NameStr(my_session()->application_name)[0] = '\0';
	pg_write_barrier();
	my_session()->pid = MyProcPid;
	/* Either we see the refusal, or terminate_client_backends() sees that we have authenticated. */
	pg_memory_barrier();
	if (my_session()->refused_pid == MyProcPid && !is_internal_session)
	{
		my_session()->refused_pid = 0;
		ereport(FATAL, (errcode(ERRCODE_CANNOT_CONNECT_NOW),
						errmsg("the database system is not yet accepting connections"),
						errdetail("The server is being promoted.")));
	}
}

/*
 * PostgreSQL identifies a synchronous standby only by its application_name, so any role with REPLICATION could
 * impersonate one and confirm commits that no member has received (invariant I3). This hook runs however the name is
 * set: in the startup packet or its options, by ALTER ROLE, or by SET.
 */
static bool
check_name(char **name, void **extra, GucSource source)
{
	if (am_walsender && !is_internal_session && pg_strncasecmp(*name, STANDBY_PREFIX, strlen(STANDBY_PREFIX)) == 0)
	{
		GUC_check_errdetail("Names that begin with \"%s\" are reserved for the cluster's standbys.", STANDBY_PREFIX);
		return false;
	}
	return usual_name_check(name, extra, source);
}

static void
assign_name(const char *name, void *extra)
{
	if (am_walsender && MyProc != NULL)
		strlcpy(NameStr(my_session()->application_name), name, NAMEDATALEN);
	usual_name_assignment(name, extra);
}

/* The name is empty if the process has exited. A standby sets its name once, before it starts streaming. */
void
copy_walsender_name(int pid, char name[NAMEDATALEN])
{
	name[0] = '\0';
	for (int i = FIRST_WALSENDER; i < MaxBackends; i++)
	{
		if (owner_of(i) != pid)
			continue;
		pg_read_barrier();
		memcpy(name, NameStr(sessions[i].application_name), NAMEDATALEN);
		pg_read_barrier();
		name[owner_of(i) == pid ? NAMEDATALEN - 1 : 0] = '\0';
		return;
	}
}

/* Returns the process if it has authenticated, and otherwise zero. */
static int
authenticated_owner_of(int index)
{
	int			pid = sessions[index].pid;

	pg_read_barrier();
	return owner_of(index) == pid ? pid : 0;
}

/* Returns the process if it has authenticated with a role that is not ours, and otherwise zero. */
static int
client_of(int index)
{
	int			pid = authenticated_owner_of(index);

	return sessions[index].is_internal ? 0 : pid;
}

/* Returns the process if it serves a client outside the members' hosts, and otherwise zero. */
static int
remote_client_of(int index)
{
	int			pid = authenticated_owner_of(index);

	return sessions[index].is_remote_client ? pid : 0;
}

bool
has_remote_clients(void)
{
	for (int i = 0; i < MaxConnections; i++)
	{
		if (remote_client_of(i) != 0)
			return true;
	}
	return false;
}

void
set_awaits_answer(bool awaits_answer)
{
	if (MyProc != NULL)
		my_session()->awaits_answer = awaits_answer;
}

/* Signals the sessions that await an answer, and the next `count` of the other remote clients' sessions. */
void
signal_remote_clients(int signal, int count)
{
	static int	next;
	int			first = next;

	for (int step = 0; step < MaxConnections; step++)
	{
		int			index = (first + step) % MaxConnections;
		int			pid = remote_client_of(index);

		if (pid == 0)
			continue;
		if (!sessions[index].awaits_answer)
		{
			if (count == 0)
				continue;
			count--;
			next = index + 1;
		}
		(void) kill(pid, signal);
	}
}

static bool
terminate(int pid)
{
	return pid > 0 && kill(pid, SIGTERM) == 0;
}

/* Returns the process if it is waiting for its client's password, and otherwise zero. */
static int
stalled_owner_of(int index)
{
	int			pid = owner_of(index);
	uint32		wait_event = *(volatile uint32 *) &ProcGlobal->allProcs[index].wait_event_info;

	pg_read_barrier();
	return wait_event == WAIT_EVENT_CLIENT_READ && pid != sessions[index].pid ? pid : 0;
}

/* PostgreSQL assigns a slot before it authenticates the client, so anyone who can reach the port can take them all. */
static void
terminate_stalled_logins(int first, int end)
{
	static TimestampTz logged_at;
	int			count = 0;

	for (int i = first; i < end; i++)
		count += stalled_owner_of(i) != 0;
	if (count <= STALLED_LOGINS_MAX)
		return;
	if (TimestampDifferenceExceeds(logged_at, GetCurrentTimestamp(), STALLED_LOGINS_LOG_INTERVAL_MS))
	{
		logged_at = GetCurrentTimestamp();
		ereport(LOG, (errmsg("terminating %d stalled logins that could lock out clients or standbys", count),
					  errhint("If this happens often, restrict the port to trusted hosts.")));
	}
	for (int i = first; i < end; i++)
		terminate(stalled_owner_of(i));
}

/* Keeps slots free for the standbys, which have to connect to a new primary at once. */
void
terminate_stalled_walsenders(void)
{
	terminate_stalled_logins(FIRST_WALSENDER, MaxBackends);
}

/*
 * Terminates the clients' ordinary sessions, and returns how many there were.
 *
 * During authentication, a signal would close the connection without a message, and libpq would not try the next host.
 * Such a login is refused instead, with the error of a server that is starting up.
 */
int
terminate_client_backends(void)
{
	int			count = 0;

	for (int i = 0; i < MaxConnections; i++)
	{
		sessions[i].refused_pid = owner_of(i);
		pg_memory_barrier();
		count += terminate(client_of(i));
	}
	terminate_stalled_logins(0, MaxConnections);
	return count;
}

/*
 * Terminates every session that could be holding a lock or a snapshot. That includes unfinished logins, the clients'
 * walsenders, and an administrator who has logged in with the node's role. Returns the number of clients.
 */
int
terminate_all_sessions(void)
{
	int			count = 0;

	for (int i = 0; i < MaxConnections; i++)
	{
		bool		is_internal = authenticated_owner_of(i) != 0 && sessions[i].is_internal;

		count += terminate(owner_of(i)) && !is_internal;
	}
	for (int i = FIRST_WALSENDER; i < MaxBackends; i++)
		count += terminate(client_of(i));
	return count;
}

#if PG_VERSION_NUM < 160000
/*
 * A node queries other members over replication connections. Before PostgreSQL 16, every WAL flush wakes every
 * walsender, even an idle one. A walsender is skipped only if its slot in shared memory has no latch. No hook runs when
 * the slot is assigned, so the session's first statement clears the latch.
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
install_session_hooks(void)
{
	struct config_string *name = BUILT_IN_SETTING(string, "application_name");

	/* The number of processes is not known yet. Pages that are never touched cost nothing. */
	sessions = mmap(NULL, MAX_BACKENDS * sizeof(*sessions), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (sessions == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	install_port_activity();
	usual_name_check = name->check_hook;
	name->check_hook = check_name;
	usual_name_assignment = name->assign_hook;
	name->assign_hook = assign_name;
	next_authentication = ClientAuthentication_hook;
	ClientAuthentication_hook = on_authentication;
#if PG_VERSION_NUM < 160000
	RegisterXactCallback(stop_wakeups, NULL);
#endif
}
