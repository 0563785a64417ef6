/*
 * Translates the PID that a client received at login after its session has moved to another server.
 *
 * Some clients cancel a query by running SELECT pg_cancel_backend(pid) on a second connection. On
 * the new server, that PID would match either no process or the wrong one. In a routed session, a
 * call without a FROM clause therefore also matches the original PIDs of moved sessions that have
 * the same role and database.
 */
#include "router.h"

#include <sys/mman.h>

#include "executor/execExpr.h"
#include "miscadmin.h"
#include "postmaster/postmaster.h"
#include "storage/proc.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"

/*
 * One entry per PGPROC, in shared memory. An entry is valid while `present` matches the PGPROC's
 * PID.
 */
static volatile struct
{
	int			present;
	int			first;
}		   *ids;

void
install_process_ids(void)
{
	/* MaxBackends is not known yet, but untouched pages cost nothing. */
	ids = mmap(NULL, MAX_BACKENDS * sizeof(*ids), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (ids == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
}

void
set_first_process_id(int first)
{
	ids[MyProc - ProcGlobal->allProcs].first = first;
	ids[MyProc - ProcGlobal->allProcs].present = MyProcPid;
}

static int
present_id(int asked)
{
	int			found = 0;

	for (int i = 0; asked != 0 && i < MaxBackends; i++)
	{
		PGPROC	   *process = &ProcGlobal->allProcs[i];
		int			pid = process->pid;
		bool		is_related = process->roleId == MyProc->roleId && process->databaseId == MyDatabaseId;

		if (pid != asked && !(is_related && ids[i].present == pid && ids[i].first == asked))
			continue;
		if (found != 0)
			ereport(ERROR, (errcode(ERRCODE_AMBIGUOUS_PARAMETER),
							errmsg("two sessions have the process ID %d because the primary has changed", asked),
							errhint("Select the process from pg_stat_activity in the same query.")));
		found = pid;
	}
	return found != 0 ? found : asked;
}

static Datum
signal_present_process(PG_FUNCTION_ARGS)
{
	Datum		pid = Int32GetDatum(present_id(PG_GETARG_INT32(0)));

	if (fcinfo->flinfo->fn_oid == F_PG_CANCEL_BACKEND)
		return DirectFunctionCall1(pg_cancel_backend, pid);
	return DirectFunctionCall2(pg_terminate_backend, pid, PG_GETARG_DATUM(1));
}

/* Built-in functions have no hook, so the calls are replaced in the plan that is about to run. */
void
translate_process_ids(PlanState *plan)
{
	ExprState  *row;

	if (!IsA(plan, ResultState) || outerPlanState(plan) != NULL || plan->ps_ProjInfo == NULL)
		return;
	row = &plan->ps_ProjInfo->pi_state;
	for (ExprEvalStep *step = row->steps; step < row->steps + row->steps_len; step++)
		if ((step->d.func.fn_addr == pg_cancel_backend || step->d.func.fn_addr == pg_terminate_backend) &&
			ExecEvalStepOp(row, step) >= EEOP_FUNCEXPR && ExecEvalStepOp(row, step) <= EEOP_FUNCEXPR_STRICT_FUSAGE)
			step->d.func.fn_addr = signal_present_process;
}
