- name: Inspect the hosts
  ansible.builtin.import_tasks: inspect.yml

- name: Check the variables
  ansible.builtin.import_tasks: check.yml

# The remaining tasks need pg_replica on the host, so a preview cannot go any further there.
- name: Preview the new hosts
  when: ansible_check_mode and not pg_replica_host.is_installed
  block:
    - name: Show what would be created
      ansible.builtin.debug:
        msg: Would install {{ 'a router' if pg_replica_host.router else 'the member ' ~ pg_replica_host.name }} on {{ pg_replica_host.address }}.
      changed_when: true
      when: not pg_replica_host.absent

    - name: Skip this host
      ansible.builtin.meta: end_host

- name: Install the packages
  ansible.builtin.import_tasks: install.yml
  when: pg_replica_packages | length > 0 and not pg_replica_host.absent

- name: Start the members
  ansible.builtin.import_tasks: start.yml

- name: Remove the absent members and routers
  ansible.builtin.import_tasks: remove.yml
  when: pg_replica_host.absent

# An absent member does not get the new secret, so the others must not switch to it until that member has left.
- name: Finish the rotation of the secret
  ansible.builtin.include_tasks: secret.yml
  loop: "{{ range(1, pg_replica_secret_steps | length) | list }}"
  loop_control:
    loop_var: pg_replica_step

- name: Restart members whose binaries or configuration have changed
  ansible.builtin.import_tasks: restart.yml

# Not `run_once`, which would use the variables of the first host. That may be a router, whose facts can override them.
- name: Apply the cluster-wide settings
  ansible.builtin.import_tasks: settings.yml
  when: inventory_hostname == pg_replica_admin and (pg_replica_started | length > 0 or not ansible_check_mode)

- name: Upgrade to the new major version
  ansible.builtin.command: >-
    {{ 'echo would run:' if ansible_check_mode else '' }}
    pg_replica upgrade --to {{ pg_replica_postgres_version }} --yes {{ pg_replica_upgrade_options }}
  when:
    - inventory_hostname == pg_replica_admin
    - pg_replica_upgrade | bool and pg_replica_servers | map('extract', hostvars, ['pg_replica_host', 'has_other_version']) is all
  check_mode: false
  changed_when: "'--check' not in pg_replica_upgrade_options"

- name: Start the routers
  ansible.builtin.import_tasks: router.yml
  when: pg_replica_host.router and not pg_replica_host.absent and (pg_replica_started | length > 0 or not ansible_check_mode)

- name: Verify the result
  ansible.builtin.import_tasks: verify.yml
  when: not ansible_check_mode
