/*
 * For support.rs: a library that logs every utility statement, and forbids restoring one role.
 * A test machine may lack PostgreSQL's headers. So the magic block is that of pg_replica.so, to which this is linked.
 */
#include <stdio.h>
#include <string.h>

typedef void (*Hook) (void *, const char *, _Bool, int, void *, void *, void *, void *);

extern Hook ProcessUtility_hook;
extern _Bool errstart(int level, const char *domain);
extern int	errmsg_internal(const char *format,...);
extern void errfinish(const char *file, int line, const char *function);

static Hook next;

static void
on_utility(void *plan, const char *text, _Bool is_read_only, int context, void *parameters, void *environment,
		   void *destination, void *completion)
{
	fprintf(stderr, "audited: %s\n", text);
	if (strcmp(text, "SET role = 'forbidden'") == 0 && errstart(21 /* ERROR */ , NULL))
	{
		errmsg_internal("this role is forbidden");
		errfinish(__FILE__, __LINE__, __func__);
	}
	next(plan, text, is_read_only, context, parameters, environment, destination, completion);
}

void
_PG_init(void)
{
	next = ProcessUtility_hook;
	ProcessUtility_hook = on_utility;
}
