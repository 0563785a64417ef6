/*
 * Restores prepared statements after a session has moved to another server.
 *
 * Simply preparing the same text again could yield a different statement, because its tables may
 * have been altered, or may have been resolved under a setting that no longer applies. Instead, we
 * restore the statement without parse analysis and mark it invalid. On its next use, PostgreSQL
 * behaves as it does after ALTER TABLE: it reanalyzes the statement, and raises an error if the
 * result columns have changed.
 *
 * This requires the statement's *shape*, which consists of the settings used to parse it, its
 * parameter types and its result columns. The router receives the shape with each ParseComplete. On
 * the new server, it prepares an SQL comment that encodes the shape and the text, and we replace
 * that comment with the real statement.
 */
#include "router.h"

#include "access/xact.h"
#include "libpq/pqformat.h"
#include "mb/pg_wchar.h"
#include "parser/analyze.h"
#include "parser/parser.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/plancache.h"

#if PG_VERSION_NUM >= 190000
#define standard_conforming_strings true
#endif

#define COMMENT "-- pg_replica restores "

/*
 * Returns the most recently prepared statement. This is the tail of a circular list whose head
 * PostgreSQL does not export, so we locate the head by briefly appending a dummy entry.
 */
static CachedPlanSource *
newest_statement(void)
{
	static dlist_node *head;

	if (head == NULL)
	{
		CachedPlanSource *probe = CreateCachedPlan(NULL, "", CMDTAG_UNKNOWN);

		probe->is_complete = true;
		SaveCachedPlan(probe);
		head = probe->node.next;
		DropCachedPlan(probe);
	}
	return dlist_container(CachedPlanSource, node, head->prev);
}

void
describe_new_statement(StringInfo shape)
{
	CachedPlanSource *statement = newest_statement();
	int			columns = statement->resultDesc ? statement->resultDesc->natts : -1;

	pq_sendbyte(shape, pg_get_client_encoding());
	pq_sendbyte(shape, standard_conforming_strings);
	pq_sendint32(shape, statement->num_params);
	for (int i = 0; i < statement->num_params; i++)
		send_type(shape, statement->param_types[i]);
	pq_sendint16(shape, columns);
	for (int i = 0; i < columns; i++)
	{
		Form_pg_attribute column = TupleDescAttr(statement->resultDesc, i);

		pq_sendbytes(shape, NameStr(column->attname), strlen(NameStr(column->attname)) + 1);
		send_type(shape, column->atttypid);
		pq_sendint32(shape, column->atttypmod);
		send_collation(shape, column->attcollation);
	}
}

static TupleDesc
read_columns(StringInfo shape)
{
	int16		count = pq_getmsgint(shape, 2);
	TupleDesc	columns = count < 0 ? NULL : CreateTemplateTupleDesc(count);

	for (int number = 1; number <= count; number++)
	{
		const char *name = pq_getmsgrawstring(shape);
		Oid			type = read_type(shape);

		TupleDescInitEntry(columns, number, name, type, pq_getmsgint(shape, 4), 0);
		TupleDescInitEntryCollation(columns, number, read_collation(shape));
	}
#if PG_VERSION_NUM >= 190000
	if (columns)
		TupleDescFinalize(columns);
#endif
	return columns;
}

/* NULL if the text is empty. */
static RawStmt *
parse(const char *text, bool has_standard_strings)
{
	int			level = NewGUCNestLevel();
	List	   *parsed;

	(void) set_config_option("standard_conforming_strings", has_standard_strings ? "on" : "off",
							 PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	parsed = raw_parser(text, RAW_PARSE_DEFAULT);
	AtEOXact_GUC(true, level);
	return parsed == NIL ? NULL : linitial(parsed);
}

/* Any client can send a shape, so its columns are only ever compared with the real ones. */
static void
fill_in(CachedPlanSource *statement, StringInfo shape)
{
	int			encoding = pq_getmsgbyte(shape);
	bool		has_standard_strings = pq_getmsgbyte(shape);
	TupleDesc	columns;
	RawStmt    *parsed;

	statement->num_params = pq_getmsgint(shape, 4);
	if (!PG_VALID_ENCODING(encoding) || statement->num_params < 0 || statement->num_params > shape->len)
		elog(ERROR, "invalid prepared statement shape");
	statement->param_types = palloc(statement->num_params * sizeof(Oid));
	for (int i = 0; i < statement->num_params; i++)
		statement->param_types[i] = read_type(shape);
	columns = read_columns(shape);
	statement->query_string = pg_any_to_server(shape->data + shape->cursor, shape->len - shape->cursor, encoding);
	statement->raw_parse_tree = parsed = parse(statement->query_string, has_standard_strings);
	if (parsed == NULL)
		return;
	statement->commandTag = CreateCommandTag(parsed->stmt);
	statement->is_valid = !analyze_requires_snapshot(parsed) && !IsA(parsed->stmt, CallStmt);
	statement->resultDesc = columns;
	if (!statement->is_valid)
		return;
	/* Statements such as COMMIT or FETCH are never reanalyzed, so analyze them now. */
	statement->query_list = list_make1(transformTopLevelStmt(make_parsestate(NULL), parsed));
	statement->resultDesc = UtilityTupleDescriptor(parsed->stmt);
	if (columns && statement->resultDesc ? !equalTupleDescs(columns, statement->resultDesc) :
		columns != statement->resultDesc)
		elog(ERROR, "a prepared statement refers to a cursor or statement that no longer exists");
}

/* Does nothing unless the statement that was just prepared is the router's comment. */
void
restore_new_statement(void)
{
	CachedPlanSource *statement = newest_statement();
	CachedPlanSource restored;
	StringInfoData shape = {0};
	MemoryContext before;
	const char *hex;

	if (statement->raw_parse_tree != NULL || !IsTransactionState() ||
		strncmp(statement->query_string, COMMENT, strlen(COMMENT)) != 0)
		return;
	before = MemoryContextSwitchTo(statement->context);
	hex = statement->query_string + strlen(COMMENT);
	shape.data = palloc0(strlen(hex) / 2 + 1);
	shape.len = hex_decode(hex, strlen(hex), shape.data);
	/* Work on a copy, so that an error cannot leave a partially restored statement behind. */
	restored = *statement;
	fill_in(&restored, &shape);
	restored.node = statement->node;
	*statement = restored;
	MemoryContextSwitchTo(before);
}
