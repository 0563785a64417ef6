/*
 * HTTP client for the SQL functions. It calls the local node's API over a Unix socket that only the
 * server's operating system user can open.
 */
#include "postgres.h"

#include <fcntl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "fmgr.h"
#include "lib/stringinfo.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "storage/latch.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/json.h"
#include "utils/timestamp.h"

PG_FUNCTION_INFO_V1(replica_request);

/* The node always responds within a minute, if only to say that the outcome is unknown. */
#define TIMEOUT_MS 65000

static void
report_request_failure(const char *action)
{
	ereport(ERROR, (errcode(ERRCODE_CONNECTION_FAILURE),
					errmsg("could not %s the local pg_replica process: %m", action),
					errhint("Check that pg_replica is running.")));
}

static int
connect_to_node(void)
{
	struct sockaddr_un address = {.sun_family = AF_UNIX};
	const char *path = GetConfigOption("pg_replica.api_socket", true, false);
	int			node;

	if (path == NULL || path[0] == '\0')
		ereport(ERROR, (errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
						errmsg("this server is not a member of a pg_replica cluster"),
						errhint("On a cluster member, PostgreSQL must be started by pg_replica. See docs/reference/sql.md.")));
	strlcpy(address.sun_path, path, sizeof(address.sun_path));
	node = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
	if (node < 0)
		report_request_failure("open a socket to");
	if (connect(node, (struct sockaddr *) &address, sizeof(address)) < 0)
	{
		int			cause = errno;

		close(node);
		errno = cause;
		report_request_failure("connect to");
	}
	return node;
}

/* Waits for more of the response. The wait can be interrupted by a query cancel. */
static void
wait_for_node(int node, TimestampTz deadline)
{
	long		left = TimestampDifferenceMilliseconds(GetCurrentTimestamp(), deadline);
	int			event;

	CHECK_FOR_INTERRUPTS();
	if (left <= 0)
	{
		errno = ETIMEDOUT;
		report_request_failure("receive a response from");
	}
	event = WaitLatchOrSocket(MyLatch, WL_LATCH_SET | WL_SOCKET_READABLE | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH,
							  node, left, PG_WAIT_EXTENSION);
	if (event & WL_LATCH_SET)
		ResetLatch(MyLatch);
	CHECK_FOR_INTERRUPTS();
}

static void
exchange(int node, const char *request, StringInfo answer)
{
	TimestampTz deadline = TimestampTzPlusMilliseconds(GetCurrentTimestamp(), TIMEOUT_MS);
	size_t		left = strlen(request);
	char		part[8192];
	ssize_t		length;

	/* This does not block, because a request always fits in the socket buffer. */
	while (left > 0)
	{
		length = send(node, request, left, MSG_NOSIGNAL);
		if (length < 0 && errno != EINTR)
			report_request_failure("send a request to");
		if (length > 0)
		{
			request += length;
			left -= length;
		}
	}
	for (;;)
	{
		length = recv(node, part, sizeof(part), MSG_DONTWAIT);
		if (length > 0)
			appendBinaryStringInfo(answer, part, length);
		else if (length == 0)
			return;
		else if (errno == EAGAIN || errno == EWOULDBLOCK)
			wait_for_node(node, deadline);
		else if (errno != EINTR)
			report_request_failure("receive a response from");
	}
}

/* Extracts the "error" field from a JSON response. */
static char *
error_in(const char *body)
{
	Datum		error;

	if (body[0] != '{')
		return pstrdup(body);
	error = DirectFunctionCall2(json_object_field_text, CStringGetTextDatum(body),
								CStringGetTextDatum("error"));
	return TextDatumGetCString(error);
}

/* replica.request(method text, path text, body text) returns the response body. */
Datum
replica_request(PG_FUNCTION_ARGS)
{
	char	   *method = text_to_cstring(PG_GETARG_TEXT_PP(0));
	char	   *path = text_to_cstring(PG_GETARG_TEXT_PP(1));
	char	   *body = text_to_cstring(PG_GETARG_TEXT_PP(2));
	StringInfoData answer;
	const char *content;
	int			node;
	int			status = 0;

	if (strpbrk(method, " \r\n") || strpbrk(path, " \r\n"))
		ereport(ERROR, (errcode(ERRCODE_INVALID_PARAMETER_VALUE),
						errmsg("\"%s\" is not a valid request path", path)));
	initStringInfo(&answer);
	node = connect_to_node();
	PG_TRY();
	{
		exchange(node, psprintf("%s %s HTTP/1.0\r\nContent-Length: %zu\r\n\r\n%s",
								method, path, strlen(body), body), &answer);
	}
	PG_FINALLY();
	{
		close(node);
	}
	PG_END_TRY();
	content = strstr(answer.data, "\r\n\r\n");
	if (content == NULL || sscanf(answer.data, "HTTP/%*s %d", &status) != 1)
		ereport(ERROR, (errcode(ERRCODE_CONNECTION_FAILURE),
						errmsg("the local pg_replica process closed the connection without responding")));
	content += 4;
	if (status == 504)
		ereport(ERROR, (errcode(ERRCODE_TRANSACTION_RESOLUTION_UNKNOWN),
						errmsg("%s", error_in(content))));
	if (status < 200 || status > 299)
		ereport(ERROR, (errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
						errmsg("%s", error_in(content))));
	PG_RETURN_TEXT_P(cstring_to_text(content));
}
