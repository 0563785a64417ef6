/*
 * Copies the server messages that the node acts on into a file of their own.
 *
 * The node cannot use the server log, because the DBA may send that anywhere, in any format. Moreover, with %u or %d
 * in log_line_prefix, anyone who can reach the port can forge a line by putting a line break into a name. So messages
 * are selected here by the process or C function that reports them, which a client cannot choose.
 *
 * The lines look like those of the node's default log_line_prefix; see server_messages.rs.
 */
#include "postgres.h"

#include <fcntl.h>
#include <time.h>
#include <unistd.h>

#include "message_file.h"
#include "miscadmin.h"
#include "utils/guc.h"

/* Longer messages are truncated. The buffer is on the stack, because the server may be out of memory. */
#define TEXT_BYTES_MAX 1000
#define LINE_BYTES_MAX (TEXT_BYTES_MAX + 128)

static char *message_file;
static emit_log_hook_type next_emit_log;

/* Formats the first line of text, and returns the length of the result. */
static int
format_line(char *line, const char *level, const char *text)
{
	const char *process = IsUnderPostmaster ? GetBackendTypeDesc(MyBackendType) : "postmaster";
	int			length = Min(strcspn(text, "\n"), TEXT_BYTES_MAX);
	time_t		now = time(NULL);
	struct tm	fields;
	char		timestamp[32];

	strftime(timestamp, sizeof(timestamp), "%Y-%m-%d %H:%M:%S UTC", gmtime_r(&now, &fields));
	snprintf(line, LINE_BYTES_MAX, "%s [%d] %s %s:  %.*s\n", timestamp, MyProcPid, process, level, length, text);
	return strlen(line);
}

/*
 * A single write keeps the lines of concurrent processes apart, and reopening the file recreates it after a deletion.
 * Failures are ignored, because reporting them would call the hook again.
 */
static void
append_message(const char *level, const char *message)
{
	int			saved_errno = errno;
	char		line[LINE_BYTES_MAX];
	int			length = format_line(line, level, message);
	int			file = open(message_file, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);

	if (file >= 0)
	{
		while (write(file, line, length) < 0 && errno == EINTR)
			continue;
		close(file);
	}
	errno = saved_errno;
}

static void
copy_if_needed(ErrorData *error)
{
	bool		starts_server = !IsUnderPostmaster || MyBackendType == B_STARTUP;
	bool		writes_files = MyBackendType == B_WAL_RECEIVER || MyBackendType == B_WAL_WRITER ||
		MyBackendType == B_CHECKPOINTER || MyBackendType == B_BG_WRITER;

	/* Omit DETAIL, because the postmaster uses it to quote the query of a crashed backend. */
	if (error->elevel == LOG && starts_server)
		append_message("LOG", error->message);
	else if (error->elevel >= ERROR && (starts_server || writes_files))
		append_message(error->elevel == ERROR ? "ERROR" : error->elevel == PANIC ? "PANIC" : "FATAL",
					   error->message);
	else if (error->elevel == WARNING && error->funcname != NULL && strcmp(error->funcname, "SyncRepWaitForLSN") == 0)
		append_message("WARNING", error->message);
}

static void
on_log_message(ErrorData *error)
{
	if (error->message != NULL)
		copy_if_needed(error);
	if (next_emit_log)
		next_emit_log(error);
}

void
define_message_file_setting(void)
{
	DefineCustomStringVariable("pg_replica.message_file",
							   "File that receives a copy of the messages that pg_replica acts on.",
							   "Set automatically by pg_replica.",
							   &message_file, "", PGC_POSTMASTER, 0, NULL, NULL, NULL);
}

void
install_message_file(void)
{
	if (message_file[0] == '\0')
		return;
	/* Tells the node to look here for the reason if the start fails, whatever log_min_messages is. */
	append_message("LOG", "loaded the extension pg_replica");
	next_emit_log = emit_log_hook;
	emit_log_hook = on_log_message;
}
