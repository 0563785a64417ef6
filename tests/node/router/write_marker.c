/*
 * For formats.rs: an SQL function that writes the setting test.marker to the WAL as a commit marker.
 * A test machine may lack PostgreSQL's headers. So the magic block is that of pg_replica.so, to which this is linked.
 */
#include <stdint.h>
#include <string.h>

extern const char *GetConfigOption(const char *name, _Bool missing_ok, _Bool restricted);
extern uint64_t hex_decode(const char *hex, size_t length, char *bytes);
extern void XLogBeginInsert(void);
extern void XLogRegisterData(char *bytes, uint32_t length);
extern uint64_t XLogInsert(uint8_t manager, uint8_t kind);

/* Hides that of pg_replica.so. */
void
_PG_init(void)
{
}

const int *
pg_finfo_write_marker(void)
{
	static const int version = 1;

	return &version;
}

uint64_t
write_marker(void *call)
{
	const char *hex = GetConfigOption("test.marker", 0, 0);
	char		bytes[100];

	XLogBeginInsert();
	XLogRegisterData(bytes, hex_decode(hex, strlen(hex), bytes));
	return XLogInsert(0 /* RM_XLOG_ID */ , 0x20 /* XLOG_NOOP */ );
}
