-- Tables derived from the cluster's events, and a view that summarizes availability.

CREATE TABLE replica.primaries (
    id uuid PRIMARY KEY,
    epoch bigint,
    member text,
    timeline bigint,
    start_lsn pg_lsn,
    elected_at timestamptz,
    promoted_at timestamptz,
    ended_at timestamptz,
    reason text
);
COMMENT ON TABLE replica.primaries IS 'one row per elected primary; promoted_at is null if the member was never promoted';

CREATE TABLE replica.outages (
    id uuid PRIMARY KEY,
    began_at timestamptz,
    ended_at timestamptz,
    planned boolean,
    reason text,
    former_primary text,
    next_primary text,
    accuracy text
);
COMMENT ON COLUMN replica.outages.accuracy IS 'how well the duration is known: measured, at least, at most, or about';
COMMENT ON TABLE replica.outages IS 'periods in which no client could commit; ended_at is null while the outage is ongoing';

CREATE TABLE replica.requests (
    id numeric PRIMARY KEY,
    request text,
    requested_by text,
    requested_at timestamptz,
    ended_at timestamptz,
    outcome text,
    message text
);
COMMENT ON TABLE replica.requests IS 'operator requests and their outcomes';

CREATE TABLE replica.newest (id uuid PRIMARY KEY, primary_id uuid, outage_id uuid);
COMMENT ON TABLE replica.newest IS 'internal bookkeeping that points to the newest rows in primaries and outages';

CREATE VIEW replica.availability AS
WITH months AS (
    SELECT month, greatest(month, began) AS begins, least(month + interval '1 month', now() AT TIME ZONE 'UTC') AS ends
    FROM (SELECT min(promoted_at) AT TIME ZONE 'UTC' FROM replica.primaries) AS first(began),
        generate_series(date_trunc('month', began), now() AT TIME ZONE 'UTC', interval '1 month') AS month
), lost AS (
    SELECT month, count(o.id) FILTER (WHERE NOT o.planned) AS outages, count(o.id) FILTER (WHERE o.planned) AS switchovers,
        coalesce(sum(least(coalesce(o.ended_at, now()) AT TIME ZONE 'UTC', ends) - greatest(o.began_at AT TIME ZONE 'UTC', begins))
            FILTER (WHERE o.id IS NOT NULL), interval '0') AS without_writes,
        ends - begins AS total
    FROM months LEFT JOIN replica.outages AS o
        ON o.began_at AT TIME ZONE 'UTC' < ends AND coalesce(o.ended_at, now()) AT TIME ZONE 'UTC' > begins
    GROUP BY month, begins, ends
)
SELECT to_char(month, 'YYYY-MM') AS month, outages, switchovers, without_writes,
    round(100 * (1 - extract(epoch FROM without_writes) / nullif(extract(epoch FROM total), 0))::numeric, 4) AS percent
FROM lost ORDER BY month;
COMMENT ON VIEW replica.availability IS 'write availability by month (UTC)';

DO $$
BEGIN
    EXECUTE format('REVOKE CONNECT ON DATABASE %I FROM PUBLIC', current_database());
    EXECUTE format('GRANT CONNECT ON DATABASE %I TO pg_monitor', current_database());
END
$$;
GRANT USAGE ON SCHEMA replica TO pg_monitor;
GRANT SELECT ON ALL TABLES IN SCHEMA replica TO pg_monitor;
