/*
 * Commit markers, which let a new primary determine what an interrupted request committed.
 *
 * Before a routed session commits, it writes a WAL record containing its key and the request
 * number. This marker precedes the commit record, so any server that has the commit also has the
 * marker.
 *
 * The transaction ID alone would not be enough, because the router may never have received it, and
 * because the new primary reuses the IDs of lost transactions.
 */
#include "router.h"

#include "access/transam.h"
#include "access/xlog.h"
#include "access/xlog_internal.h"
#include "access/xloginsert.h"
#include "access/xlogreader.h"
#include "access/xlogutils.h"
#include "catalog/pg_control.h"
#include "miscadmin.h"

/* Maximum amount of WAL to search. Reading this much takes a few seconds. */
#define SEARCH_BYTES_MAX (UINT64CONST(1) << 30)

typedef struct
{
	uint64		key;
	uint64		request;
	/* Clients choose their own keys, so the key alone could match another role's session. */
	Oid			role;
	Oid			database;
	uint8		committed;
} Marker;

/* Excludes trailing padding. A later release may append fields or add outcomes. */
#define MARKER_BYTES (offsetof(Marker, committed) + 1)

void
write_commit_marker(uint64 key, uint64 request, Committed committed)
{
	Marker		marker = {key, request, GetAuthenticatedUserId(), MyDatabaseId, committed};

	XLogBeginInsert();
	XLogRegisterData((char *) &marker, MARKER_BYTES);
	XLogInsert(RM_XLOG_ID, XLOG_NOOP);
}

/*
 * Returns the first record that starts on or after the page containing `from`, or `end` if there is
 * none. `from` may point into the middle of a record. (In PostgreSQL 14, XLogFindNextRecord() is
 * not available to the backend.)
 */
static XLogRecPtr
first_record(XLogReaderState *reader, XLogRecPtr from, XLogRecPtr end)
{
	XLogPageHeader header = palloc(XLOG_BLCKSZ);

	for (XLogRecPtr page = from - from % XLOG_BLCKSZ; page < end; page += XLOG_BLCKSZ)
	{
		uint64		offset;

		read_local_xlog_page(reader, page, SizeOfXLogShortPHD, page, (char *) header);
		/* The rest of a segment is empty after pg_switch_wal(). */
		if (header->xlp_magic == 0)
			continue;
		if (header->xlp_magic != XLOG_PAGE_MAGIC || header->xlp_pageaddr != page)
			elog(ERROR, "invalid WAL page at %X/%X", LSN_FORMAT_ARGS(page));
		offset = XLogPageHeaderSize(header);
		if (header->xlp_info & XLP_FIRST_IS_CONTRECORD)
			offset += MAXALIGN((uint64) header->xlp_rem_len);
		if (offset < XLOG_BLCKSZ)
			return page + offset;
	}
	return end;
}

/*
 * Determines what the given request committed on the session's previous server. `from` is an LSN
 * that the WAL had already reached when the request was sent. Raises an error if the WAL cannot be
 * read.
 */
Committed
find_commit(uint64 key, uint64 request, XLogRecPtr from)
{
#if PG_VERSION_NUM >= 150000
	XLogRecPtr	end = GetFlushRecPtr(NULL);
#else
	XLogRecPtr	end = GetFlushRecPtr();
#endif
	XLogReaderState *reader;
	Committed	found = COMMITTED_NOTHING;

	if (from >= end)
		return found;
	/* The first segment is never used, and PostgreSQL asserts that nobody reads its first page. */
	if (from < wal_segment_size)
		elog(ERROR, "invalid WAL position %X/%X", LSN_FORMAT_ARGS(from));
	reader = XLogReaderAllocate(wal_segment_size, NULL,
								XL_ROUTINE(.page_read = read_local_xlog_page,
										   .segment_open = wal_segment_open,
										   .segment_close = wal_segment_close), NULL);
	if (reader == NULL)
		ereport(ERROR, (errcode(ERRCODE_OUT_OF_MEMORY), errmsg("out of memory")));
	PG_TRY();
	{
		XLogBeginRead(reader, first_record(reader, from, end));
		while (reader->EndRecPtr < end)
		{
			char	   *problem = NULL;
			uint8		kind;
			Marker		marker;

			CHECK_FOR_INTERRUPTS();
			if (reader->EndRecPtr > from + SEARCH_BYTES_MAX)
				elog(ERROR, "more than 1 GB of WAL has been written since the request started");
			if (XLogReadRecord(reader, &problem) == NULL)
				elog(ERROR, "could not read WAL: %s", problem ? problem : "unexpected end of WAL");
			if (XLogRecGetRmid(reader) != RM_XLOG_ID || reader->ReadRecPtr < from)
				continue;
			kind = XLogRecGetInfo(reader) & ~XLR_INFO_MASK;
			/* The session cannot have written anything after a promotion or a restart. */
			if (kind == XLOG_END_OF_RECOVERY || kind == XLOG_CHECKPOINT_SHUTDOWN)
				break;
			if (kind != XLOG_NOOP || XLogRecGetDataLen(reader) < MARKER_BYTES)
				continue;
			memcpy(&marker, XLogRecGetData(reader), MARKER_BYTES);
			if (marker.committed == COMMITTED_NOTHING || marker.committed > COMMITTED_PERHAPS)
				marker.committed = COMMITTED_PERHAPS;
			if (marker.key == key && marker.request >= request &&
				marker.role == GetAuthenticatedUserId() && marker.database == MyDatabaseId &&
				(marker.committed == COMMITTED_PERHAPS || TransactionIdDidCommit(XLogRecGetXid(reader))))
				found = Max(found, marker.committed);
		}
	}
	PG_FINALLY();
	{
		/* This also closes the open WAL segment. */
		XLogReaderFree(reader);
	}
	PG_END_TRY();
	return found;
}
