-- Tracks the progress of each projection.

CREATE TABLE replica.projections (
    name text PRIMARY KEY,
    version integer NOT NULL,
    position bigint NOT NULL
);
COMMENT ON TABLE replica.projections IS 'the last event position applied by each projection';

CREATE FUNCTION replica.allow_events(role_name name) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    EXECUTE format('GRANT USAGE ON SCHEMA replica TO %I', role_name);
    EXECUTE format('GRANT SELECT ON ALL TABLES IN SCHEMA replica TO %I', role_name);
    EXECUTE format('GRANT SELECT ON SEQUENCE replica.last_position TO %I', role_name);
    EXECUTE format('GRANT INSERT, UPDATE ON replica.projections TO %I', role_name);
    EXECUTE format('GRANT EXECUTE ON FUNCTION replica.append_events, replica.read_events TO %I', role_name);
END
$$;
COMMENT ON FUNCTION replica.allow_events IS 'lets a role append and read events, and derive tables from them';
REVOKE ALL ON FUNCTION replica.allow_events FROM PUBLIC;
