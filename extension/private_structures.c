/*
 * Checks that PostgreSQL's private structures still look as they did when we were compiled.
 *
 * A minor update may change them. The checks read fields whose values are known, and that span the
 * part of each structure that we use. If only the router's support is affected, sessions stop
 * moving. Otherwise the server refuses to start, because it would mislead the node.
 */
#include "private_structures.h"

#include "miscadmin.h"
#include "replication/slot.h"
#include "router.h"
#include "setting_hooks.h"
#include "storage/ipc.h"
#include "storage/proc.h"
#include "utils/memutils.h"
#include "utils/plancache.h"

#define ADVICE "Install a pg_replica extension that was built for this minor version of PostgreSQL."

static shmem_startup_hook_type next_startup;

static void
require(bool is_known, const char *structure)
{
	if (!is_known)
		ereport(FATAL, (errmsg("pg_replica does not recognize this server's structure %s", structure),
						errhint(ADVICE)));
}

/* The observer scans both arrays. The second element shows whether the size has changed. */
static void
on_startup(void)
{
	if (next_startup)
		next_startup();
	for (int i = 0; i < 2; i++)
	{
		require(ProcGlobal->allProcs[i].fpInfoLock.tranche == LWTRANCHE_LOCK_FASTPATH, "PGPROC");
		require(i >= max_replication_slots ||
				ReplicationSlotCtl->replication_slots[i].io_in_progress_lock.tranche == LWTRANCHE_REPLICATION_SLOT_IO,
				"ReplicationSlot");
	}
}

void
install_structure_checks(void)
{
	struct config_generic *common = find_built_in_setting("application_name");

	require(common->context == PGC_USERSET && common->vartype == PGC_STRING &&
			BUILT_IN_SETTING(string, "application_name")->variable == &application_name, "config_generic");
	next_startup = shmem_startup_hook;
	shmem_startup_hook = on_startup;
}

/* Used by process_ids.c, session_pins.c and unlogged_tables.c. */
static bool
is_process_known(void)
{
	dlist_node *no_members = &MyProc->lockGroupMembers.head;

	return MyProc->pid == MyProcPid && MyProc->databaseId == MyDatabaseId &&
		no_members->next == no_members && can_read_own_locks();
}

/* Used by statement_shapes.c. */
static bool
is_plan_source_known(void)
{
	CachedPlanSource *probe = CreateCachedPlan(NULL, "", CMDTAG_SELECT);
	bool		is_known = GetMemoryChunkSpace(probe) >= sizeof(*probe) &&
		probe->magic == CACHEDPLANSOURCE_MAGIC && probe->commandTag == CMDTAG_SELECT &&
		probe->context == GetMemoryChunkContext(probe) && probe->generic_cost == -1;

	DropCachedPlan(probe);
	return is_known;
}

bool
are_router_structures_known(void)
{
	const char *changed = !is_process_known() ? "PGPROC" : !is_plan_source_known() ? "CachedPlanSource" : NULL;

	if (changed != NULL)
		ereport(LOG, (errmsg("routed sessions cannot move, because pg_replica does not recognize this server's structure %s",
							 changed),
					  errhint(ADVICE)));
	return changed == NULL;
}
