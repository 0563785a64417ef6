-- The event log. All objects are owned by a superuser, so other roles cannot alter the tables, the
-- trigger or the functions. They append through append_events(), which runs with the owner's
-- privileges.

CREATE TABLE replica.events (
    position bigint PRIMARY KEY,
    subject text NOT NULL,
    sequence bigint NOT NULL,
    id uuid NOT NULL UNIQUE,
    type text NOT NULL,
    version integer NOT NULL CHECK (version > 0),
    happened_at timestamptz NOT NULL CHECK (happened_at BETWEEN '0001-01-01' AND '9999-12-31'),
    actor text NOT NULL,
    data jsonb NOT NULL,
    login name NOT NULL DEFAULT session_user,
    UNIQUE (subject, sequence)
);
COMMENT ON TABLE replica.events IS 'append-only event log; rows are never updated or deleted';
COMMENT ON COLUMN replica.events.position IS 'position in the log; increases with every event, and may have gaps';
COMMENT ON COLUMN replica.events.sequence IS 'sequence number of the event within its subject';
COMMENT ON COLUMN replica.events.id IS 'idempotency key chosen by the client; a second event with the same ID is not appended';
COMMENT ON COLUMN replica.events.actor IS 'who caused the event, as reported by the application';
COMMENT ON COLUMN replica.events.login IS 'session user that appended the event; cannot be set by the application';

-- The last position assigned. A position is era * 10^12 + counter, and each timeline has its own
-- era. This prevents positions from being reused when a failover in async mode loses events that a
-- client has already read. The era is the timeline ID, plus an offset if the database was moved to
-- a new cluster, where timeline IDs restart at 1.
CREATE SEQUENCE replica.last_position MINVALUE 0 START 0;
CREATE SEQUENCE replica.era_offset MINVALUE 0 START 0;
SELECT nextval('replica.last_position'), nextval('replica.era_offset');

CREATE FUNCTION replica.begin_era(timeline bigint) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    last_era bigint;
BEGIN
    -- Use a session-level lock, so that other sessions need not wait for this transaction to end.
    PERFORM pg_advisory_lock(1380274254, 0);
    BEGIN
        last_era := pg_sequence_last_value('replica.last_position') / 1000000000000;
        IF last_era > timeline + pg_sequence_last_value('replica.era_offset') THEN
            PERFORM setval('replica.era_offset', last_era + 1 - timeline);
        END IF;
        IF last_era <> timeline + pg_sequence_last_value('replica.era_offset') THEN
            PERFORM setval('replica.last_position',
                (timeline + pg_sequence_last_value('replica.era_offset')) * 1000000000000);
        END IF;
    EXCEPTION WHEN OTHERS OR query_canceled THEN
        PERFORM pg_advisory_unlock(1380274254, 0);
        RAISE;
    END;
    PERFORM pg_advisory_unlock(1380274254, 0);
END
$$;

CREATE FUNCTION replica.refuse_change() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RAISE EXCEPTION 'events cannot be changed or deleted'
        USING ERRCODE = 'restrict_violation', HINT = 'Append an event that corrects the earlier one.';
END
$$;
CREATE TRIGGER refuse_change BEFORE UPDATE OR DELETE OR TRUNCATE ON replica.events
    FOR EACH STATEMENT EXECUTE FUNCTION replica.refuse_change();
-- Fire even in sessions that disable ordinary triggers with session_replication_role.
ALTER TABLE replica.events ENABLE ALWAYS TRIGGER refuse_change;

-- Positions are assigned before commit, so event 11 can become visible before event 10, and a naive
-- reader would skip event 10. To prevent this, every appending transaction holds a shared advisory
-- lock keyed by 1380274252 and the last position assigned before it started appending.
-- read_events() returns nothing beyond the lowest locked position. Because the lock is shared,
-- appending transactions do not block each other.
--
-- Only appends to the same subject are serialized, by an exclusive lock keyed by 1380274253 and a
-- hash of the subject.

CREATE FUNCTION replica.append_events(new_events jsonb, expected jsonb DEFAULT '{}') RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    total CONSTANT integer := jsonb_array_length(new_events);
    event jsonb;
    event_id uuid;
    event_subject text;
    lock_key integer;
    wanted bigint;
    present bigint;
    timeline bigint;
    last_position bigint;
    held_position bigint;
    held_setting text;
BEGIN
    IF current_setting('transaction_read_only')::boolean THEN
        RAISE EXCEPTION 'cannot append events in a read-only transaction'
            USING ERRCODE = 'read_only_sql_transaction';
    END IF;
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'append_events() requires isolation level READ COMMITTED'
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    IF total IS NULL OR expected IS NULL THEN
        RAISE EXCEPTION 'the arguments of append_events() must not be null'
            USING ERRCODE = 'null_value_not_allowed';
    END IF;
    -- An event that other sessions have seen must survive a server crash.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    IF total = 1 AND expected = '{}' THEN
        PERFORM pg_advisory_xact_lock(1380274253, hashtext(new_events->0->>'subject'));
    ELSE
        -- Take the locks in sorted order to prevent deadlocks.
        FOR lock_key IN
            SELECT DISTINCT hashtext(subjects.name) FROM (
                SELECT e->>'subject' FROM jsonb_array_elements(new_events) AS e
                UNION ALL SELECT jsonb_object_keys(expected)) AS subjects(name) ORDER BY 1
        LOOP
            PERFORM pg_advisory_xact_lock(1380274253, lock_key);
        END LOOP;
    END IF;

    -- Detect a retry. Looking up the first ID is enough, because each call appends atomically.
    event_id := new_events->0->>'id';
    IF event_id IS NOT NULL THEN
        PERFORM FROM replica.events AS e WHERE e.id = event_id;
        IF FOUND THEN
            SELECT max(e.position), count(*) INTO last_position, present
                FROM replica.events AS e JOIN jsonb_array_elements(new_events) AS n
                ON e.id = (n->>'id')::uuid AND e.subject = n->>'subject' AND e.type = n->>'type';
            IF present <> total THEN
                RAISE EXCEPTION 'the ID % belongs to another event', event_id
                    USING ERRCODE = 'unique_violation', HINT = 'Use a new ID for every event.';
            END IF;
            RETURN last_position;
        END IF;
    END IF;

    IF expected <> '{}' THEN
        FOR event_subject, wanted IN SELECT key, value::bigint FROM jsonb_each_text(expected) LOOP
            SELECT coalesce(max(e.sequence), 0) INTO present
                FROM replica.events AS e WHERE e.subject = event_subject;
            IF present <> wanted THEN
                RAISE EXCEPTION '% has % events, but % were expected',
                    event_subject, present, wanted
                    USING ERRCODE = 'serialization_failure', HINT = 'Read the new events, then retry.';
            END IF;
        END LOOP;
    END IF;

    timeline := ('x' || left(pg_walfile_name(pg_current_wal_insert_lsn()), 8))::bit(32)::bigint;
    last_position := pg_sequence_last_value('replica.last_position');
    IF last_position / 1000000000000 <> timeline + pg_sequence_last_value('replica.era_offset') THEN
        PERFORM replica.begin_era(timeline);
        last_position := pg_sequence_last_value('replica.last_position');
    END IF;
    -- A transaction that appends several times keeps its first lock.
    held_position := nullif(current_setting('replica.position', true), '')::bigint;
    IF held_position BETWEEN last_position - 1000000000 AND last_position THEN
        last_position := held_position;
    END IF;
    PERFORM pg_advisory_xact_lock_shared(1380274252, last_position::bit(32)::integer);
    held_setting := set_config('replica.position', last_position::text, true);

    FOR number IN 0 .. total - 1 LOOP
        event := new_events->number;
        event_subject := event->>'subject';
        INSERT INTO replica.events AS e
            (position, subject, sequence, id, type, version, happened_at, actor, data)
        VALUES (
            nextval('replica.last_position'),
            event_subject,
            (SELECT coalesce(max(e.sequence), 0) + 1 FROM replica.events AS e WHERE e.subject = event_subject),
            coalesce((event->>'id')::uuid, gen_random_uuid()),
            event->>'type',
            coalesce((event->>'version')::integer, 1),
            coalesce((event->>'happened_at')::timestamptz, clock_timestamp()),
            coalesce(event->>'actor', session_user),
            coalesce(event->'data', '{}'))
        RETURNING e.position INTO last_position;
    END LOOP;
    RETURN last_position;
END
$$;
COMMENT ON FUNCTION replica.append_events IS
    'appends events and returns the last position; each has a subject and a type, and optionally id, version, happened_at, actor and data';

CREATE FUNCTION replica.read_events(after bigint, at_most integer DEFAULT 1000)
RETURNS SETOF replica.events
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    last bigint;
    complete_to bigint;
BEGIN
    IF pg_is_in_recovery() THEN
        RAISE EXCEPTION 'read_events() cannot be executed on a standby'
            USING ERRCODE = 'object_not_in_prerequisite_state',
                HINT = 'Call read_events() on the primary, or query the table replica.events.';
    END IF;
    IF current_setting('transaction_isolation') <> 'read committed' THEN
        RAISE EXCEPTION 'read_events() requires isolation level READ COMMITTED'
            USING ERRCODE = 'invalid_transaction_state';
    END IF;
    -- These three steps must run in this order, each with its own snapshot. A lock key holds only
    -- the low 32 bits of a position. Locks beyond `last` were taken after the first step, and can
    -- be ignored.
    SELECT last_value INTO last FROM replica.last_position;
    IF last <= after THEN
        RETURN;
    END IF;
    SELECT least(last, min(last - ((last - objid::bigint) & 4294967295))) INTO complete_to
        FROM pg_locks
        WHERE locktype = 'advisory' AND classid = 1380274252 AND objsubid = 2
            AND (last - objid::bigint) & 4294967295 < 2147483648
            AND mode = 'ShareLock' AND database = (SELECT oid FROM pg_database WHERE datname = current_database());
    RETURN QUERY SELECT * FROM replica.events AS e
        WHERE e.position > after AND e.position <= complete_to ORDER BY e.position LIMIT at_most;
END
$$;
COMMENT ON FUNCTION replica.read_events IS
    'returns the events after a position; resuming from the last position returned never skips an event';

REVOKE ALL ON FUNCTION replica.refuse_change, replica.begin_era, replica.append_events, replica.read_events
    FROM PUBLIC;
