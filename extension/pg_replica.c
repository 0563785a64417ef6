/* Module initialization, and the SQL function lease(). */
#include "postgres.h"

#include "commit_fence.h"
#include "access/htup_details.h"
#include "fmgr.h"
#include "funcapi.h"
#include "hand_over.h"
#include "lease.h"
#include "message_file.h"
#include "miscadmin.h"
#include "observer.h"
#include "private_structures.h"
#include "router.h"
#include "sessions.h"
#include "shutdown.h"
#include "utils/guc.h"

PG_MODULE_MAGIC;

void		_PG_init(void);

PG_FUNCTION_INFO_V1(replica_lease);

static char *version;
static char *lease_file;
static char *api_socket;
static bool accepts_clients = true;

static emit_log_hook_type next_emit_log;

/*
 * Until the node opens the server to clients, its pg_hba.conf rejects them all. Drivers treat that
 * error as permanent, so we rewrite it as the error of a server that is still starting up, which
 * makes them try the next host. The log hook is the only one that runs for a rejected client.
 */
static void
on_log_message(ErrorData *error)
{
	static const char rejected[] = "pg_hba.conf rejects connection";

	if (!accepts_clients && error->elevel == FATAL && error->message_id != NULL &&
		strncmp(error->message_id, rejected, strlen(rejected)) == 0)
	{
		error->sqlerrcode = ERRCODE_CANNOT_CONNECT_NOW;
		error->message = pstrdup("the database system is not yet accepting connections");
		error->detail = pstrdup("The server is waiting for other cluster members.");
	}
	if (next_emit_log)
		next_emit_log(error);
}

void
_PG_init(void)
{
	/* Unless we are loaded through shared_preload_libraries, only the SQL functions are available. */
	if (!process_shared_preload_libraries_in_progress)
		return;
	DefineCustomStringVariable("pg_replica.version", "The version of the extension.", NULL,
							   &version, EXTENSION_VERSION, PGC_INTERNAL, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("pg_replica.lease_file",
							   "File containing the lease that allows this server to commit.",
							   "Set automatically by pg_replica.",
							   &lease_file, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomStringVariable("pg_replica.api_socket",
							   "Unix socket through which the SQL functions reach pg_replica.",
							   "Set automatically by pg_replica.",
							   &api_socket, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
	DefineCustomBoolVariable("pg_replica.accepts_clients",
							 "Whether pg_replica has opened this server to clients.",
							 "Set automatically by pg_replica.",
							 &accepts_clients, true, PGC_SIGHUP, 0, NULL, NULL, NULL);
	define_commit_fence_settings();
	define_router_settings();
	define_member_settings();
	define_message_file_setting();
	define_observer_setting();
	define_walsender_setting();
	/* A server in single-user mode has no clients. */
	if (!IsPostmasterEnvironment)
		return;
	if (lease_file[0] != '\0')
	{
		install_message_file();
		install_structure_checks();
		map_lease_file(lease_file);
		/* The commit fence needs to know whether a session belongs to a node. */
		install_session_hooks();
		install_commit_fence();
		install_routed_sessions();
		install_short_shutdown();
		install_observer();
		next_emit_log = emit_log_hook;
		emit_log_hook = on_log_message;
	}
	else if (commit_fence)
		hand_over();
}

Datum
replica_lease(PG_FUNCTION_ARGS)
{
	uint64		end = lease_end();
	uint64		now = boot_time();
	bool		valid = now < end;
	TupleDesc	columns;
	Datum		values[3];
	bool		nulls[3] = {false, false, false};

	if (get_call_result_type(fcinfo, NULL, &columns) != TYPEFUNC_COMPOSITE)
		elog(ERROR, "return type must be a row type");
	values[0] = BoolGetDatum(valid);
	values[1] = Int64GetDatum(lease == NULL ? 0 : pg_atomic_read_u64(&lease->epoch));
	values[2] = Float8GetDatum(valid ? (end - now) / 1e6 : 0);
	/* Return NULLs if this server is not managed by a node. */
	memset(nulls, lease == NULL, sizeof(nulls));
	PG_RETURN_DATUM(HeapTupleGetDatum(heap_form_tuple(BlessTupleDesc(columns), values, nulls)));
}
