- name: Detect the CPU architecture
  ansible.builtin.command: dpkg --print-architecture
  register: pg_replica_architecture
  changed_when: false
  check_mode: false

- name: Create a directory for the packages
  ansible.builtin.file:
    path: /var/cache/pg_replica-packages
    state: directory
    mode: "0755"

- name: Copy the packages
  ansible.builtin.copy:
    src: "{{ found | first }}"
    dest: /var/cache/pg_replica-packages/{{ item }}.deb
    mode: "0644"
  vars:
    pattern: "{{ pg_replica_packages }}/{{ item }}_*_{{ pg_replica_architecture.stdout }}.deb"
    matches: "{{ query('fileglob', pattern) }}"
    found: "{{ matches if matches | length == 1 else undef('expected exactly one file matching ' ~ pattern ~ '; check pg_replica_packages') }}"
  loop: [pg-replica, "postgresql-{{ pg_replica_postgres_version }}-pg-replica"]

# Install pg-replica first, because it stops Debian from creating a default PostgreSQL cluster.
- name: Install pg_replica
  ansible.builtin.apt:
    deb: /var/cache/pg_replica-packages/pg-replica.deb

- name: Update the package lists
  ansible.builtin.command: apt-get update
  when: pg_replica_postgres_state == 'latest' or pg_replica_member.number == '' or pg_replica_upgrade | bool or pg_replica_extra_packages | length > 0
  changed_when: false

- name: Install PostgreSQL and pgBackRest
  ansible.builtin.apt:
    name: "{{ ['postgresql-' ~ pg_replica_postgres_version, 'pgbackrest'] + pg_replica_extra_packages }}"
    state: "{{ pg_replica_postgres_state }}"
    install_recommends: false
  when: not pg_replica_member.witness

- name: Install the extension
  ansible.builtin.apt:
    deb: /var/cache/pg_replica-packages/postgresql-{{ pg_replica_postgres_version }}-pg-replica.deb
  when: not pg_replica_member.witness
