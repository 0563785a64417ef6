/*
 * Drains routed sessions before a planned shutdown. Open transactions may finish, but new ones are
 * blocked, and the routers resend the blocked requests to the next primary.
 *
 * Direct sessions are not drained. They will be disconnected anyway, so blocking them would only
 * lengthen their outage.
 */
#include "router.h"

#include <sys/mman.h>

#include "lease.h"
#include "miscadmin.h"
#include "storage/ipc.h"
#include "storage/latch.h"
#include "utils/guc.h"
#include "utils/timeout.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"

#define MILLISECOND UINT64CONST(1000000)

/* How long new transactions stay blocked after a drain. They resume if no shutdown follows. */
#define SHUTDOWN_WAIT_MS 3000

typedef struct
{
	/* Routed sessions cannot start transactions until boot_time() reaches this value. */
	pg_atomic_uint64 closed_until;
	pg_atomic_uint32 open_transactions;
	uint64		start_id;
} Shared;

static Shared *shared;
static int	drain_timeout_ms = 2000;

/* Whether this session is included in open_transactions. */
static bool is_counted;

static shmem_startup_hook_type next_startup;

static void
pause_briefly(void)
{
	(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, 2, PG_WAIT_EXTENSION);
	ResetLatch(MyLatch);
	CHECK_FOR_INTERRUPTS();
}

static bool
is_closed(void)
{
	uint64		until = pg_atomic_read_u64(&shared->closed_until);

	return until != 0 && boot_time() < until;
}

/* Suspends the client's timeouts while waiting, since they are meant to limit its own work. */
static void
wait_until_open(void)
{
	static const TimeoutId limits[] = {
		STATEMENT_TIMEOUT,
#if PG_VERSION_NUM >= 170000
		TRANSACTION_TIMEOUT
#endif
	};
	TimestampTz ends[lengthof(limits)];
	TimestampTz begun = GetCurrentTimestamp();

	for (int i = 0; i < lengthof(limits); i++)
	{
		ends[i] = get_timeout_active(limits[i]) ? get_timeout_finish_time(limits[i]) : 0;
		disable_timeout(limits[i], true);
	}
	while (is_closed())
		pause_briefly();
	for (int i = 0; i < lengthof(limits); i++)
		if (ends[i] != 0)
			enable_timeout_at(limits[i], ends[i] + (GetCurrentTimestamp() - begun));
}

/*
 * Blocks during a drain. The counter is incremented first, so that a concurrent drain cannot miss
 * us.
 */
void
enter_transaction(void)
{
	while (!is_counted)
	{
		pg_atomic_fetch_add_u32(&shared->open_transactions, 1);
		is_counted = true;
		if (is_closed())
		{
			leave_transaction();
			wait_until_open();
		}
	}
}

void
leave_transaction(void)
{
	if (is_counted)
		pg_atomic_fetch_sub_u32(&shared->open_transactions, 1);
	is_counted = false;
}

/* Returns when no routed session has an open transaction, or after pg_replica.drain_timeout. */
void
drain(void)
{
	uint64		limit = boot_time() + drain_timeout_ms * MILLISECOND;

	if (!superuser())
		ereport(ERROR, (errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
						errmsg("only pg_replica or a superuser may drain the server")));
	pg_atomic_exchange_u64(&shared->closed_until, limit + SHUTDOWN_WAIT_MS * MILLISECOND);
	while (pg_atomic_read_u32(&shared->open_transactions) > 0 && boot_time() < limit)
		pause_briefly();
}

/* Identifies this run of the server. Changes on every restart, including a crash restart. */
uint64
server_start_id(void)
{
	return shared->start_id;
}

/* Called by the postmaster at startup, and again when it reinitializes after a backend crash. */
static void
on_startup(void)
{
	if (next_startup)
		next_startup();
	pg_atomic_init_u64(&shared->closed_until, 0);
	pg_atomic_init_u32(&shared->open_transactions, 0);
	shared->start_id = boot_time();
}

void
define_drain_setting(void)
{
	/* The maximum is below 5 s, after which the node would shut the server down anyway. */
	DefineCustomIntVariable("pg_replica.drain_timeout",
							"Sets the maximum time that a planned shutdown waits for routed transactions.",
							NULL, &drain_timeout_ms, 2000, 0, 4000, PGC_SIGHUP, GUC_UNIT_MS,
							NULL, NULL, NULL);
}

void
install_drain(void)
{
	shared = mmap(NULL, sizeof(Shared), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	if (shared == MAP_FAILED)
		ereport(FATAL, (errmsg("could not map shared memory for pg_replica: %m")));
	next_startup = shmem_startup_hook;
	shmem_startup_hook = on_startup;
}
