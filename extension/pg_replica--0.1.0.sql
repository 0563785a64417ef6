\echo Use "CREATE EXTENSION pg_replica" to load this file. \quit

-- The functions below run with superuser privileges, so an unprivileged owner of the schema could
-- escalate by replacing the functions they call. The operators in this check are schema-qualified
-- for the same reason.
DO $$
BEGIN
    IF EXISTS (SELECT FROM pg_catalog.pg_namespace
        JOIN pg_catalog.pg_roles ON pg_roles.oid OPERATOR(pg_catalog.=) nspowner
        WHERE nspname OPERATOR(pg_catalog.=) 'replica'::pg_catalog.name AND NOT rolsuper) THEN
        RAISE EXCEPTION 'schema "replica" already exists and is not owned by a superuser'
            USING HINT = 'Rename or drop the schema first.';
    END IF;
END
$$;

-- The read-only functions are granted to pg_monitor. Those that change the cluster are restricted
-- to superusers by default. Both kinds are SECURITY DEFINER, because only the extension's owner may
-- call request().

CREATE FUNCTION request(method text, path text, body text DEFAULT '') RETURNS text
    AS 'MODULE_PATHNAME', 'replica_request' LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED;
COMMENT ON FUNCTION request IS 'sends an HTTP request to the local pg_replica process';

CREATE FUNCTION lease(OUT valid boolean, OUT epoch bigint, OUT left_ms double precision)
    AS 'MODULE_PATHNAME', 'replica_lease' LANGUAGE c VOLATILE PARALLEL SAFE;
COMMENT ON FUNCTION lease IS
    'whether this server may commit now, and for how long; NULL if it has no commit fence';

CREATE FUNCTION status(
    OUT member text, OUT cluster text, OUT role text, OUT epoch bigint, OUT primary_member text,
    OUT mode text, OUT accepts_writes boolean, OUT no_writes_reason text, OUT lease_left interval,
    OUT raft_leader text, OUT raft_term bigint, OUT raft_voters text[], OUT paused boolean,
    OUT verdict text)
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT s->>'member', s->>'cluster', s->>'role', (s->>'epoch')::bigint, s->>'primary',
        s->>'mode', (s->>'accepts_writes')::boolean, s->>'no_writes_reason',
        make_interval(secs => (s->>'lease_left_ms')::double precision / 1000),
        s->>'raft_leader', (s->>'raft_term')::bigint,
        ARRAY(SELECT jsonb_array_elements_text(s->'raft_voters')), (s->>'paused')::boolean,
        s->>'verdict'
    FROM CAST(replica.request('GET'::text, '/status'::text, ''::text) AS jsonb) AS s
$$;
COMMENT ON FUNCTION status IS 'cluster status as seen by this member';

CREATE FUNCTION health_checks(
    OUT code text, OUT severity text, OUT members text[], OUT summary text, OUT details text[],
    OUT command text, OUT run_on text, OUT hint text, OUT runbook text)
RETURNS SETOF record
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT c->>'code', c->>'severity', ARRAY(SELECT jsonb_array_elements_text(c->'members')),
        c->>'summary', ARRAY(SELECT jsonb_array_elements_text(c->'details')), c->>'command',
        c->>'run_on', c->>'hint', c->>'runbook'
    FROM CAST(replica.request('GET'::text, '/status'::text, ''::text) AS jsonb) AS s,
        jsonb_array_elements(s->'checks') WITH ORDINALITY AS checks(c, number)
    ORDER BY number
$$;
COMMENT ON FUNCTION health_checks IS 'failing health checks, most urgent first';

CREATE FUNCTION members(
    OUT member text, OUT role text, OUT state text, OUT is_primary boolean, OUT timeline integer,
    OUT epoch bigint, OUT flush_lsn pg_lsn, OUT flush_lag_bytes bigint, OUT replay_lag_bytes bigint,
    OUT can_take_over boolean, OUT waiting_for text[], OUT report_age interval,
    OUT address text, OUT postgres text)
RETURNS SETOF record
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT m->>'member', m->>'role', m->>'state', (m->>'is_primary')::boolean,
        (m->>'timeline')::integer, (m->>'timeline_epoch')::bigint, (m->>'flush_lsn')::pg_lsn,
        (m->>'flush_lag_bytes')::bigint, (m->>'replay_lag_bytes')::bigint,
        (m->>'can_take_over')::boolean,
        ARRAY(SELECT jsonb_array_elements_text(m->'waiting_for')),
        make_interval(secs => (m->>'report_age_ms')::double precision / 1000),
        m->>'address', m->>'postgres'
    FROM CAST(replica.request('GET'::text, '/status'::text, ''::text) AS jsonb) AS s, jsonb_array_elements(s->'members') AS m
$$;
COMMENT ON FUNCTION members IS 'the members, and whether each could take over from the primary';

CREATE FUNCTION events(
    OUT happened_at timestamptz, OUT epoch bigint, OUT event text, OUT actor text, OUT type text,
    OUT data jsonb)
RETURNS SETOF record
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT (e->>'happened_at')::timestamptz, (e->>'epoch')::bigint, e->>'event', e->>'actor',
        e->>'type', e->'data'
    FROM CAST(replica.request('GET'::text, '/events'::text, ''::text) AS jsonb) AS s,
        jsonb_array_elements(s) WITH ORDINALITY AS events(e, number)
    ORDER BY number
$$;
COMMENT ON FUNCTION events IS 'cluster event history, oldest first';

CREATE FUNCTION requests(
    OUT id bigint, OUT command text, OUT outcome text, OUT message text, OUT requested_by text)
RETURNS SETOF record
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT (o->>'id')::bigint, o->>'request', o->>'outcome', o->>'message', o->>'by'
    FROM CAST(replica.request('GET'::text, '/requests'::text, ''::text) AS jsonb) AS s,
        jsonb_array_elements(s) WITH ORDINALITY AS requests(o, number)
    ORDER BY number
$$;
COMMENT ON FUNCTION requests IS 'recent operator requests and their outcomes, oldest first';

CREATE FUNCTION metrics(OUT name text, OUT labels jsonb, OUT value double precision)
RETURNS SETOF record
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT parts[1],
        (SELECT jsonb_object_agg(label[1], label[2])
         FROM regexp_matches(parts[2], '(\w+)="((?:[^"\\]|\\.)*)"', 'g') AS label),
        parts[3]::double precision
    FROM regexp_split_to_table(replica.request('GET'::text, '/metrics'::text, ''::text), '\n') AS line,
        regexp_match(line, '^(\w+)\{(.*)\} (\S+)$') AS parts
    WHERE parts IS NOT NULL
$$;
COMMENT ON FUNCTION metrics IS 'Prometheus metrics for this member';

-- These functions return the request ID as soon as the cluster has accepted the request, because a
-- switchover terminates the calling session. Look up the ID in requests() to find the outcome.
-- Retrying with the same ID is idempotent.
CREATE FUNCTION send_request(method text, path text, fields jsonb, id bigint) RETURNS bigint
LANGUAGE sql VOLATILE SET search_path = pg_catalog, pg_temp AS $$
    SELECT (CAST(replica.request(method, path,
        jsonb_strip_nulls(fields || jsonb_build_object('id', id, 'wait', false, 'by', session_user))::text) AS jsonb)->>'id')::bigint
$$;

CREATE FUNCTION switchover(target text DEFAULT NULL, id bigint DEFAULT NULL) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT replica.send_request('POST'::text, '/switchover'::text, jsonb_build_object('to', target), id)
$$;
COMMENT ON FUNCTION switchover IS 'makes a standby the primary without losing a commit';

CREATE FUNCTION failover(
    target text DEFAULT NULL, accept_data_loss boolean DEFAULT false, id bigint DEFAULT NULL)
RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT replica.send_request('POST'::text, '/failover'::text,
        jsonb_build_object('to', target, 'accept_data_loss', accept_data_loss), id)
$$;
COMMENT ON FUNCTION failover IS 'manually replaces a failed primary';

CREATE FUNCTION add_node(
    member text, address text, postgres text DEFAULT NULL, witness boolean DEFAULT false,
    id bigint DEFAULT NULL)
RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT replica.send_request('POST'::text, '/members'::text, jsonb_build_object(
        'member', member, 'address', address, 'postgres', postgres, 'witness', witness), id)
$$;
COMMENT ON FUNCTION add_node IS 'adds a member on which pg_replica is already running';

CREATE FUNCTION remove_node(member text, id bigint DEFAULT NULL) RETURNS bigint
LANGUAGE sql VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT replica.send_request('DELETE'::text, '/members/' || member, '{}'::jsonb, id)
$$;
COMMENT ON FUNCTION remove_node IS 'permanently removes a member';

REVOKE ALL ON ALL FUNCTIONS IN SCHEMA replica FROM PUBLIC;
GRANT USAGE ON SCHEMA replica TO PUBLIC;
GRANT EXECUTE ON FUNCTION lease(), status(), health_checks(), members(), events(), requests(), metrics() TO pg_monitor;
