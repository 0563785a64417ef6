# The extension, for the PostgreSQL of PGDG's RPMs. deploy/build defines `stage`, `own_version` and `major`.
%global __os_install_post %{nil}
%global _build_id_links none
Name: pg_replica_%{major}
Version: %{own_version}
Release: 1
Summary: Commit fence and SQL functions of pg_replica for PostgreSQL %{major}
License: Apache-2.0
Requires: postgresql%{major}-server

%description
The commit fence keeps a cluster of pg_replica from having two writable
primaries, even if both processes of pg_replica on the old one are dead.

%install
cd %{stage}/extension/%{major}
install -D -t %{buildroot}/usr/pgsql-%{major}/lib *.so
install -Dm 644 -t %{buildroot}/usr/pgsql-%{major}/share/extension *.control *.sql

%files
/usr/pgsql-%{major}/lib/*
/usr/pgsql-%{major}/share/extension/*
