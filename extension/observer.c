/*
 * The observer: a background worker that tells the node the state of the server, and does what a failover needs done
 * inside it.
 *
 * A query would be the obvious way, but any role can make queries fail, for example by queueing for a lock on
 * pg_class. This worker connects to no database, so it needs no login, catalog, heavyweight lock or connection slot,
 * and pg_terminate_backend() cannot reach it.
 *
 * The node sends one byte on a private Unix socket, and the worker replies with one line of JSON.
 * Replying on request, rather than publishing periodically, guarantees that an observation shows the effect of
 * everything that the node did before it asked. Elections rely on that for the WAL position of a detached standby.
 */
#include "observer.h"

#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "access/xlog.h"
#if PG_VERSION_NUM >= 150000
#include "access/xlogrecovery.h"
#endif
#include "miscadmin.h"
#include "port_activity.h"
#include "postmaster/bgworker_internals.h"
#include "postmaster/interrupt.h"
#include "sessions.h"
#include "storage/ipc.h"
#include "storage/latch.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/wait_event.h"

/* The worker exits early only on an external signal or when it runs out of resources. */
#define RESTART_SECONDS 1

/* The same as in src/host/postgres/process/observer.rs. */
typedef enum Request
{
	STATE = '?',
	TERMINATE_CLIENT_BACKENDS = 'c',
	TERMINATE_ALL_SESSIONS = 'a',
	RESUME_REPLAY = 'r',
} Request;

PGDLLEXPORT void pg_replica_observer_main(Datum unused);

static char *socket_path;

static pgsocket listener = PGINVALID_SOCKET;
static pgsocket node = PGINVALID_SOCKET;
static WaitEventSet *events;

/* Only the node's operating system user can access the socket's directory. */
static void
listen_for_node(void)
{
	struct sockaddr_un address = {.sun_family = AF_UNIX};

	strlcpy(address.sun_path, socket_path, sizeof(address.sun_path));
	if (listener != PGINVALID_SOCKET)
		close(listener);
	(void) unlink(address.sun_path);
	listener = socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0);
	if (listener < 0 || bind(listener, (struct sockaddr *) &address, sizeof(address)) < 0 ||
		listen(listener, SOMAXCONN) < 0)
		ereport(FATAL, (errcode_for_socket_access(), errmsg("could not listen on \"%s\": %m", socket_path)));
}

/* A server has only one node, so a new connection replaces the previous one. */
static void
set_node(pgsocket connection)
{
	if (events != NULL)
		FreeWaitEventSet(events);
	if (node != PGINVALID_SOCKET)
		close(node);
	node = connection;
	/* If the socket has been deleted, the node could never reconnect. */
	if (listener == PGINVALID_SOCKET || access(socket_path, F_OK) < 0)
		listen_for_node();

#if PG_VERSION_NUM >= 170000
	events = CreateWaitEventSet(NULL, 4);
#else
	events = CreateWaitEventSet(TopMemoryContext, 4);
#endif
	AddWaitEventToSet(events, WL_LATCH_SET, PGINVALID_SOCKET, MyLatch, NULL);
	AddWaitEventToSet(events, WL_EXIT_ON_PM_DEATH, PGINVALID_SOCKET, NULL, NULL);
	AddWaitEventToSet(events, WL_SOCKET_READABLE, listener, NULL, NULL);
	if (node != PGINVALID_SOCKET)
		AddWaitEventToSet(events, WL_SOCKET_READABLE, node, NULL, NULL);
}

static void
accept_node(void)
{
	/* A frozen node must not hold up a shutdown by leaving a long reply unread. */
	struct timeval send_timeout = {.tv_sec = 1};
	pgsocket	connection = accept(listener, NULL, NULL);

	if (connection < 0)
		ereport(FATAL, (errcode_for_socket_access(), errmsg("could not accept a connection from pg_replica: %m")));
	(void) setsockopt(connection, SOL_SOCKET, SO_SNDTIMEO, &send_timeout, sizeof(send_timeout));
	set_node(connection);
}

static void
reload_if_requested(void)
{
	if (ConfigReloadPending)
	{
		ConfigReloadPending = false;
		ProcessConfigFile(PGC_SIGHUP);
	}
}

/* Returns whether replay was paused. */
static bool
resume_replay(void)
{
	bool		was_paused = RecoveryInProgress() && GetRecoveryPauseState() != RECOVERY_NOT_PAUSED;

	if (was_paused)
		SetRecoveryPause(false);
	return was_paused;
}

static void
run_request(Request request, StringInfo reply)
{
	switch (request)
	{
		case STATE:
			append_server_state(reply);
			break;
		case TERMINATE_CLIENT_BACKENDS:
			appendStringInfo(reply, "%d", terminate_client_backends());
			break;
		case TERMINATE_ALL_SESSIONS:
			appendStringInfo(reply, "%d", terminate_all_sessions());
			break;
		case RESUME_REPLAY:
			appendStringInfoString(reply, resume_replay() ? "true" : "false");
			break;
	}
}

/* Returns false if the connection is no longer usable, in which case the node opens another. */
static bool
answer_request(StringInfo reply)
{
	char		request;

	if (recv(node, &request, 1, MSG_DONTWAIT) != 1)
		return false;
	reload_if_requested();
	/* The node asks several times a second, so these need no timer of their own. */
	terminate_stalled_walsenders();
	probe_clients_if_silent();
	resetStringInfo(reply);
	run_request(request, reply);
	appendStringInfoChar(reply, '\n');
	return send(node, reply->data, reply->len, MSG_NOSIGNAL) == reply->len;
}

void
pg_replica_observer_main(Datum unused)
{
	StringInfo	reply = makeStringInfo();

	pqsignal(SIGHUP, SignalHandlerForConfigReload);
	pqsignal(SIGTERM, SignalHandlerForShutdownRequest);
	BackgroundWorkerUnblockSignals();
	set_node(PGINVALID_SOCKET);

	while (!ShutdownRequestPending)
	{
		WaitEvent	event;

		(void) WaitEventSetWait(events, -1, &event, 1, PG_WAIT_EXTENSION);
		if (event.events & WL_LATCH_SET)
		{
			ResetLatch(MyLatch);
			CHECK_FOR_INTERRUPTS();
			reload_if_requested();
		}
		else if (event.fd == listener)
			accept_node();
		else if (!answer_request(reply))
			set_node(PGINVALID_SOCKET);
	}
	/* After exit code 0, the postmaster would never restart the worker. */
	proc_exit(1);
}

void
define_observer_setting(void)
{
	DefineCustomStringVariable("pg_replica.observer_socket",
							   "Unix socket on which pg_replica queries the state of this server.",
							   "Set automatically by pg_replica.",
							   &socket_path, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
}

static int
count_registered_workers(void)
{
	int			count = 0;
#if PG_VERSION_NUM >= 180000
	dlist_iter	worker;

	dlist_foreach(worker, &BackgroundWorkerList)
		count++;
#else
	slist_iter	worker;

	slist_foreach(worker, &BackgroundWorkerList)
		count++;
#endif
	return count;
}

void
install_observer(void)
{
	BackgroundWorker worker = {
		.bgw_name = "pg_replica observer",
		.bgw_type = "pg_replica observer",
		.bgw_flags = BGWORKER_SHMEM_ACCESS,
		.bgw_start_time = BgWorkerStart_PostmasterStart,
		.bgw_restart_time = RESTART_SECONDS,
		.bgw_library_name = "pg_replica",
		.bgw_function_name = "pg_replica_observer_main",
	};
	int			others = count_registered_workers();
	int			configured = max_worker_processes;

	/*
	 * Without a free slot, PostgreSQL would start without the observer. Its own count includes the workers that it has
	 * already turned down, so the limit is lifted for the registration.
	 */
	max_worker_processes = PG_INT32_MAX;
	RegisterBackgroundWorker(&worker);
	max_worker_processes = configured;
	if (configured <= others)
	{
		ereport(LOG, (errmsg("raising max_worker_processes to %d, because pg_replica needs one worker", others + 1)));
		SetConfigOption("max_worker_processes", psprintf("%d", others + 1), PGC_POSTMASTER, PGC_S_OVERRIDE);
	}
}
