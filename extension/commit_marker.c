/*
 * Commit markers: how the next primary knows what a request has committed.
 *
 * Before a routed session commits, it writes a marker to the WAL, with its key and the number of the
 * request. The marker precedes the commit record, so every server that has the commit has the marker.
 *
 * The transaction ID alone would not do. The router may never have received it, and the next primary
 * uses the IDs of lost transactions again.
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

/* A search reads at most so much WAL, which takes a few seconds. */
#define SEARCH_BYTES_MAX (UINT64CONST(1) << 30)

typedef struct
{
	uint64		key;
	uint64		request;
	/* A client chooses its key, and so could name the session of another role. */
	Oid			role;
	Oid			database;
	uint8		committed;
} Marker;

/* Without the padding at the end. A later release may append fields, and add outcomes. */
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
 * The first record that begins on the page of `from`, or on a later one; `end` if there is none.
 * `from` may be anywhere in a record. (PostgreSQL 14 has no XLogFindNextRecord() in the server.)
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
 * What this request of a session on an earlier server has committed. The WAL had reached `from`
 * before the request was sent. Raises an error if the WAL cannot be read.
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
				elog(ERROR, "more than 1 GB of WAL was written since the request began");
			if (XLogReadRecord(reader, &problem) == NULL)
				elog(ERROR, "cannot read the WAL: %s", problem ? problem : "it ends too early");
			if (XLogRecGetRmid(reader) != RM_XLOG_ID || reader->ReadRecPtr < from)
				continue;
			kind = XLogRecGetInfo(reader) & ~XLR_INFO_MASK;
			/* A promotion or a restart. The session has written nothing after it. */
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
		/* It closes the reader's file. */
		XLogReaderFree(reader);
	}
	PG_END_TRY();
	return found;
}
