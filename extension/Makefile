# Builds and installs the extension for the PostgreSQL that PG_CONFIG belongs to:
#   make && make install
#   make PG_CONFIG=/usr/lib/postgresql/16/bin/pg_config install
MODULE_big = pg_replica
OBJS = commit_fence.o commit_marker.o confirmation.o drain.o hand_over.o lease.o message_file.o \
	node_api.o object_references.o observer.o pg_replica.o port_activity.o private_structures.o \
	process_ids.o routed_session.o server_state.o session_pins.o session_settings.o sessions.o \
	shutdown.o statement_shapes.o stored_key.o unlogged_tables.o
EXTENSION = pg_replica
# One script for the first version, and one for each upgrade: pg_replica--0.1.0--0.2.0.sql.
DATA = $(wildcard pg_replica--*.sql)
EXTENSION_VERSION = $(shell sed -n "s/^default_version = '\(.*\)'/\1/p" pg_replica.control)
PG_CPPFLAGS = -DEXTENSION_VERSION='"$(EXTENSION_VERSION)"'

PG_CONFIG ?= pg_config
PGXS := $(shell $(PG_CONFIG) --pgxs)
include $(PGXS)
