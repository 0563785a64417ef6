/*
 * Describes the state of the server as JSON, for src/host/postgres/process/observer.rs.
 *
 * Everything comes from shared memory or from this process's settings. Nothing here may wait for a lock that is held
 * during I/O, such as ControlFileLock, because a slow disk would then look like a hung server.
 *
 * The values are not read atomically, so their order matters in three places:
 *
 * - The synchronous standbys are read before the LSNs. If the setting changes in between, the flush LSN still covers every
 *   commit that was acknowledged under an earlier setting.
 * - The lease is read before the LSN of the last commit. If it was revoked, no later commit is acknowledged.
 * - The states of the WAL receiver and the startup process are read before their positions. If both were idle,
 *   the LSNs are final.
 */
#include "observer.h"

#include "access/xlog.h"
#if PG_VERSION_NUM >= 150000
#include "access/xlogrecovery.h"
#endif
#include "commit_fence.h"
#include "confirmation.h"
#include "lease.h"
#include "miscadmin.h"
#include "port_activity.h"
#include "replication/slot.h"
#include "replication/walreceiver.h"
#include "replication/walsender_private.h"
#include "sessions.h"
#include "storage/proc.h"
#include "utils/guc.h"
#include "utils/json.h"
#include "utils/timestamp.h"
#include "utils/wait_event.h"

#define SLOW_MESSAGE_MS 1000

#define WAIT_CLASS(wait_event) ((wait_event) & 0xFF000000U)

/* Starts a value. The key is NULL for an element of an array. */
static void
add_key(StringInfo json, const char *key)
{
	if (strchr("{[", json->data[json->len - 1]) == NULL)
		appendStringInfoChar(json, ',');
	if (key != NULL)
		appendStringInfo(json, "\"%s\":", key);
}

static void
add_raw(StringInfo json, const char *key, const char *value)
{
	add_key(json, key);
	appendStringInfoString(json, value);
}

static void
add_bool(StringInfo json, const char *key, bool value)
{
	add_raw(json, key, value ? "true" : "false");
}

static void
add_number(StringInfo json, const char *key, uint64 value)
{
	add_key(json, key);
	appendStringInfo(json, "%llu", (unsigned long long) value);
}

/* For LSNs and process IDs, where zero means none. */
static void
add_if_valid(StringInfo json, const char *key, uint64 value)
{
	if (value != 0)
		add_number(json, key, value);
}

static void
add_text(StringInfo json, const char *key, const char *value)
{
	add_key(json, key);
	escape_json(json, value == NULL ? "" : value);
}

static void
add_setting(StringInfo json, const char *key, const char *name)
{
	add_text(json, key, GetConfigOption(name, true, false));
}

static uint64
unix_ms(TimestampTz time)
{
	return time == 0 ? 0 : Max(time - time_t_to_timestamptz(0), 0) / 1000;
}

static uint32
wait_event_of(PGPROC *process)
{
	return *(volatile uint32 *) &process->wait_event_info;
}

/* Whether any process is writing WAL to disk, or waiting for one that is. */
static bool
waits_for_wal_disk(void)
{
	static const char *const prefixes[] = {"WALWrite", "WALSync", "WALInsert", "WALBufMapping", "WALInit"};

	for (uint32 i = 0; i < ProcGlobal->allProcCount; i++)
	{
		uint32		event = wait_event_of(&ProcGlobal->allProcs[i]);

		if (WAIT_CLASS(event) != PG_WAIT_LWLOCK && WAIT_CLASS(event) != PG_WAIT_IO)
			continue;
		for (int j = 0; j < lengthof(prefixes); j++)
			if (pg_strncasecmp(pgstat_get_wait_event(event), prefixes[j], strlen(prefixes[j])) == 0)
				return true;
	}
	return false;
}

static void
add_primary(StringInfo json)
{
	bool		is_revoked = pg_atomic_read_u64(&lease->is_revoked) != 0 && !has_lease();
#if PG_VERSION_NUM >= 150000
	TimeLineID	timeline;
	XLogRecPtr	flushed = GetFlushRecPtr(&timeline);
#else
	TimeLineID	timeline = ThisTimeLineID;
	XLogRecPtr	flushed = GetFlushRecPtr();
#endif

	add_raw(json, "primary", "{");
	add_number(json, "timeline", timeline);
	add_number(json, "flush_lsn", flushed);
	add_bool(json, "has_stopped_commits", is_revoked);
	pg_memory_barrier();
	add_number(json, "last_commit_lsn", last_commit_lsn(flushed));
	add_number(json, "client_commits", pg_atomic_read_u64(&commit_facts->count));
	add_bool(json, "waits_for_wal_disk", flushed != GetXLogInsertRecPtr() && waits_for_wal_disk());
	appendStringInfoChar(json, '}');
}

static void
add_receiver(StringInfo json)
{
	WalRcvData	receiver;

	SpinLockAcquire(&WalRcv->mutex);
	memcpy(&receiver, WalRcv, sizeof(receiver));
	SpinLockRelease(&WalRcv->mutex);

	add_if_valid(json, "receiver_pid", receiver.pid);
	if (receiver.pid == 0 || !receiver.ready_to_display)
		return;
	add_raw(json, "connection", "{");
	add_text(json, "conninfo", receiver.conninfo);
	add_bool(json, "is_streaming", receiver.walRcvState == WALRCV_STREAMING);
	add_number(json, "timeline", receiver.receivedTLI);
	add_if_valid(json, "upstream_lsn", receiver.latestWalEnd);
	add_number(json, "silent_ms", TimestampDifferenceMilliseconds(receiver.lastMsgReceiptTime, GetCurrentTimestamp()));
	appendStringInfoChar(json, '}');
}

/* On a hot standby, the startup process is the only auxiliary process that has a virtual transaction ID. */
static void
add_startup_process(StringInfo json)
{
	for (uint32 i = MaxBackends; i < ProcGlobal->allProcCount; i++)
	{
		PGPROC	   *process = &ProcGlobal->allProcs[i];

		if (process->pid != 0 && process->fpLocalTransactionId != 0)
		{
			add_if_valid(json, "startup_pid", process->pid);
			add_text(json, "startup_wait", pgstat_get_wait_event(wait_event_of(process)));
			return;
		}
	}
}

static void
add_standby(StringInfo json)
{
	TimeLineID	timeline;

	add_raw(json, "standby", "{");
	add_receiver(json);
#if PG_VERSION_NUM < 160000
	/* While a message trickles in over a slow link, these versions send no status, and the walsender would time out. */
	if (WalRcv->walRcvState == WALRCV_STREAMING &&
		TimestampDifferenceExceeds(WalRcv->lastMsgReceiptTime, GetCurrentTimestamp(), SLOW_MESSAGE_MS))
		WalRcvForceReply();
#endif
	add_startup_process(json);
	pg_read_barrier();
	add_if_valid(json, "receive_lsn", GetWalRcvFlushRecPtr(NULL, NULL));
	add_if_valid(json, "replay_lsn", GetXLogReplayRecPtr(&timeline));
	add_number(json, "replay_timeline", timeline);
	add_if_valid(json, "replayed_ms", unix_ms(GetLatestXTime()));
	add_bool(json, "is_paused", GetRecoveryPauseState() != RECOVERY_NOT_PAUSED);
	add_number(json, "retry_interval_ms", wal_retrieve_retry_interval);
	appendStringInfoChar(json, '}');
}

static void
add_role(StringInfo json)
{
	int			start;

	add_raw(json, "role", "{");
	start = json->len;
	if (RecoveryInProgress())
		add_standby(json);
	/* If a promotion has completed in the meantime, the standby's values are discarded. */
	if (!RecoveryInProgress())
	{
		json->len = start;
		add_primary(json);
	}
	appendStringInfoChar(json, '}');
}

static void
add_walsenders(StringInfo json)
{
	add_raw(json, "walsenders", "[");
	for (int i = 0; i < max_wal_senders; i++)
	{
		WalSnd	   *shared = &WalSndCtl->walsnds[i];
		WalSnd		walsender;
		char		name[NAMEDATALEN];

		SpinLockAcquire(&shared->mutex);
		memcpy(&walsender, shared, sizeof(walsender));
		SpinLockRelease(&shared->mutex);
		if (walsender.pid == 0)
			continue;

		copy_walsender_name(walsender.pid, name);
		add_raw(json, NULL, "{");
		add_number(json, "pid", walsender.pid);
		add_text(json, "name", name);
		add_bool(json, "is_streaming", walsender.state == WALSNDSTATE_CATCHUP || walsender.state == WALSNDSTATE_STREAMING);
		add_bool(json, "sends_backup", walsender.state == WALSNDSTATE_BACKUP);
		add_bool(json, "is_synchronous", walsender.sync_standby_priority > 0);
		add_if_valid(json, "flush_lsn", walsender.flush);
		appendStringInfoChar(json, '}');
	}
	appendStringInfoChar(json, ']');
}

static bool
is_invalidated(const ReplicationSlotPersistentData *slot)
{
#if PG_VERSION_NUM >= 160000
	return slot->invalidated != RS_INVAL_NONE;
#else
	return slot->restart_lsn == InvalidXLogRecPtr && slot->invalidated_at != InvalidXLogRecPtr;
#endif
}

/* The permanent replication slots that are still usable. */
static void
add_slots(StringInfo json)
{
	add_raw(json, "slots", "[");
	LWLockAcquire(ReplicationSlotControlLock, LW_SHARED);
	for (int i = 0; i < max_replication_slots; i++)
	{
		ReplicationSlot *shared = &ReplicationSlotCtl->replication_slots[i];
		ReplicationSlotPersistentData slot;

		if (!shared->in_use)
			continue;
		SpinLockAcquire(&shared->mutex);
		slot = shared->data;
		SpinLockRelease(&shared->mutex);
		if (slot.persistency == RS_TEMPORARY || is_invalidated(&slot))
			continue;

		add_raw(json, NULL, "{");
		add_text(json, "name", NameStr(slot.name));
		add_if_valid(json, "restart_lsn", slot.restart_lsn);
		appendStringInfoChar(json, '}');
	}
	LWLockRelease(ReplicationSlotControlLock);
	appendStringInfoChar(json, ']');
}

void
append_server_state(StringInfo json)
{
	appendStringInfoChar(json, '{');
	add_text(json, "extension_version", EXTENSION_VERSION);
	add_raw(json, "server_version", GetConfigOption("server_version_num", false, false));
	add_number(json, "system_id", GetSystemIdentifier());
	add_number(json, "started_ms", unix_ms(PgStartTime));
	add_number(json, "segment_bytes", wal_segment_size);
	add_setting(json, "archive_mode", "archive_mode");
	add_setting(json, "reload_id", "pg_replica.reload_id");
	add_setting(json, "sync_names", "synchronous_standby_names");
	add_setting(json, "sync_epoch", "pg_replica.sync_epoch");
	add_bool(json, "commits_wait", are_standbys_defined());
	add_number(json, "port_silent_ms", port_silent_ms());
	add_bool(json, "has_remote_clients", has_remote_clients());
	add_role(json);
	add_walsenders(json);
	add_slots(json);
	appendStringInfoChar(json, '}');
}
