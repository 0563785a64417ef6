/*
 * References to types and collations that remain valid after a major upgrade.
 *
 * pg_upgrade preserves the OIDs of user-defined types, and hand-assigned OIDs never change. But it
 * renumbers collations, and the types that initdb creates, such as the domains of information_schema.
 * A statement that was restored with the old numbers would fail on every execution with "cached plan
 * must not change result type".
 *
 * An unstable OID is therefore followed by the major version and the object's qualified name. The
 * name is used only on a different major version, because the object may have been renamed.
 */
#include "router.h"

#include "access/htup_details.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/pg_collation.h"
#include "catalog/pg_type.h"
#include "libpq/pqformat.h"
#include "mb/pg_wchar.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

#define MAJOR_VERSION (PG_VERSION_NUM / 10000)

static bool
is_unstable_type(Oid type)
{
	return type >= FirstGenbkiObjectId && type < FirstNormalObjectId;
}

static bool
is_unstable_collation(Oid collation)
{
	return collation >= FirstGenbkiObjectId;
}

static void
send_text(StringInfo to, const char *text)
{
	appendStringInfoString(to, text ? text : "");
	pq_sendbyte(to, '\0');
}

/* A client can give any OID as a parameter's type, even in a failed transaction. The name is then empty. */
static void
send_name(StringInfo to, int cache, Oid object, AttrNumber schema_column, AttrNumber name_column)
{
	HeapTuple	row = IsTransactionState() ? SearchSysCacheCopy1(cache, ObjectIdGetDatum(object)) : NULL;
	const char *schema = NULL;
	const char *name = NULL;
	bool		is_null;

	if (HeapTupleIsValid(row))
	{
		schema = get_namespace_name(DatumGetObjectId(SysCacheGetAttr(cache, row, schema_column, &is_null)));
		name = NameStr(*DatumGetName(SysCacheGetAttr(cache, row, name_column, &is_null)));
	}
	pq_sendint16(to, MAJOR_VERSION);
	send_text(to, schema);
	send_text(to, name);
}

/* Returns NIL if the reference is from this major version, so that its OID is valid. */
static List *
read_name(StringInfo from)
{
	int			version = pq_getmsgint(from, 2);
	char	   *schema = pnstrdup(pq_getmsgrawstring(from), NAMEDATALEN - 1);
	char	   *name = pnstrdup(pq_getmsgrawstring(from), NAMEDATALEN - 1);

	return version == MAJOR_VERSION ? NIL : list_make2(makeString(schema), makeString(name));
}

void
send_type(StringInfo to, Oid type)
{
	pq_sendint32(to, type);
	if (is_unstable_type(type))
		send_name(to, TYPEOID, type, Anum_pg_type_typnamespace, Anum_pg_type_typname);
}

void
send_collation(StringInfo to, Oid collation)
{
	pq_sendint32(to, collation);
	if (is_unstable_collation(collation))
		send_name(to, COLLOID, collation, Anum_pg_collation_collnamespace, Anum_pg_collation_collname);
}

Oid
read_type(StringInfo from)
{
	Oid			old = pq_getmsgint(from, 4);
	List	   *name = is_unstable_type(old) ? read_name(from) : NIL;
	Oid			type;

	if (name == NIL)
		return old;
	type = GetSysCacheOid2(TYPENAMENSP, Anum_pg_type_oid, CStringGetDatum(strVal(lsecond(name))),
						   ObjectIdGetDatum(get_namespace_oid(strVal(linitial(name)), false)));
	/* A domain is transmitted as its base type. For any other type, the client relies on the old OID. */
	if (type != old && get_typtype(type) != TYPTYPE_DOMAIN)
		elog(ERROR, "a prepared statement uses type %s, which the upgrade has changed", NameListToString(name));
	return type;
}

/* Unlike get_collation_oid(), this needs no USAGE on the schema, and neither does reading the column. */
static Oid
find_collation(List *name, int encoding)
{
	return GetSysCacheOid3(COLLNAMEENCNSP, Anum_pg_collation_oid, CStringGetDatum(strVal(lsecond(name))),
						   Int32GetDatum(encoding),
						   ObjectIdGetDatum(get_namespace_oid(strVal(linitial(name)), false)));
}

Oid
read_collation(StringInfo from)
{
	const int	any_encoding = -1;
	Oid			collation = pq_getmsgint(from, 4);
	List	   *name = is_unstable_collation(collation) ? read_name(from) : NIL;

	if (name == NIL)
		return collation;
	collation = find_collation(name, GetDatabaseEncoding());
	if (!OidIsValid(collation))
		collation = find_collation(name, any_encoding);
	if (!OidIsValid(collation))
		elog(ERROR, "a prepared statement uses collation %s, which no longer exists", NameListToString(name));
	return collation;
}
