- name: Detect the CPU architecture
  ansible.builtin.command: dpkg --print-architecture
  register: pg_replica_architecture
  changed_when: false
  check_mode: false

# This cache is filled even with --check, because apt needs the files to tell what would change.
- name: Copy the packages
  ansible.builtin.copy:
    src: "{{ found | first }}"
    dest: /var/cache/pg_replica-packages/
    mode: "0644"
    directory_mode: "0755"
  vars:
    pattern: "{{ pg_replica_packages }}/{{ item }}_*_{{ pg_replica_architecture.stdout }}.deb"
    matches: "{{ query('fileglob', pattern) }}"
    found: "{{ matches if matches | length == 1 else undef('expected exactly one file matching ' ~ pattern ~ '; check pg_replica_packages') }}"
  loop: "{{ ['pg-replica'] + ([] if pg_replica_host.router or pg_replica_host.witness else ['postgresql-' ~ pg_replica_postgres_version ~ '-pg-replica']) }}"
  register: pg_replica_copied
  changed_when: false
  check_mode: false
  diff: false

# After `release finalize`, an older release refuses to start. Find that out before any member depends on it.
- name: Check that this release can run in the cluster
  ansible.builtin.shell: |
    set -e
    needed=$(pg_replica status --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["needs"]["level"])') || exit 0
    out=$(mktemp -d --tmpdir=/var/cache/pg_replica-packages) && trap 'rm -r $out' EXIT
    dpkg-deb --fsys-tarfile {{ pg_replica_copied.results[0].dest | quote }} | tar --extract --directory $out ./usr/bin/pg_replica
    level=$($out/usr/bin/pg_replica version | sed -n 's/^level //p')
    [ "$level" -ge "$needed" ] || { echo "The cluster was finalized at level $needed, so it cannot run a release of level $level." >&2; exit 1; }
  when: pg_replica_host.started
  changed_when: false
  check_mode: false

# Install pg-replica first, because it stops Debian from creating a default PostgreSQL cluster.
- name: Install pg_replica
  ansible.builtin.apt:
    deb: "{{ pg_replica_copied.results[0].dest }}"
    allow_downgrade: true
  register: pg_replica_program

- name: Install the database server
  when: not pg_replica_host.router and not pg_replica_host.witness
  block:
    - name: Update the package lists
      ansible.builtin.command: apt-get update
      when: pg_replica_postgres_state == 'latest' or pg_replica_host.number == '' or pg_replica_upgrade | bool or pg_replica_extra_packages | length > 0
      changed_when: false
      check_mode: false

    - name: Install PostgreSQL
      ansible.builtin.apt:
        name: postgresql-{{ pg_replica_postgres_version }}
        state: "{{ pg_replica_postgres_state }}"
        install_recommends: false
      register: pg_replica_server

    - name: Install pgBackRest and the additional packages
      ansible.builtin.apt:
        name: "{{ ['pgbackrest'] + pg_replica_extra_packages }}"
        state: "{{ pg_replica_postgres_state }}"
        install_recommends: false
      register: pg_replica_extras

    - name: Install the extension
      ansible.builtin.apt:
        deb: "{{ pg_replica_copied.results[1].dest }}"
        allow_downgrade: true
      register: pg_replica_extension

- name: Delete the copies of the packages
  ansible.builtin.file:
    path: /var/cache/pg_replica-packages
    state: absent
  changed_when: false
  check_mode: false
  diff: false
