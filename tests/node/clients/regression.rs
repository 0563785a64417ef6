//! PostgreSQL's own regression suite, through the router. The suite comes from the Debian source
//! package for the installed PostgreSQL version.

use std::fs;
use std::path::Path;
use std::process::Command;

use harness::{CLIENTS, Cluster, Directory, Postgres, exits_with, outcome, source_path, tools};

/// Downloads and unpacks the source of the installed package, with private APT lists.
fn download_source(directory: &Directory, package: &str) {
    let sources = directory.create("sources");
    directory.create("lists/partial");
    let parts =
        fs::read_dir("/etc/apt/sources.list.d").expect("this is Debian or Ubuntu").flatten();
    for file in parts.map(|it| it.path()).chain(["/etc/apt/sources.list".into()]) {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        let text = format!("\n{text}").replace("\ndeb ", "\ndeb-src ");
        let copy = Path::new(&sources).join(file.file_name().expect("it is a file"));
        fs::write(copy, text.replace("\nTypes: deb\n", "\nTypes: deb-src\n")).expect("it is ours");
    }
    let apt = || {
        let mut apt = Command::new("apt-get");
        apt.current_dir(directory.root()).args(["-o", "Dir::Etc::SourceList=/dev/null"]);
        apt.args(["-o", &format!("Dir::Etc::SourceParts={sources}")]);
        apt.args(["-o", &format!("Dir::State::Lists={}", directory.path("lists"))]);
        apt.args(["-o", &format!("Dir::Cache={}", directory.path(""))]);
        apt
    };
    // A repository that fails may be one that is not needed.
    let _ = outcome(apt().arg("update"));
    let version = exits_with(0, Command::new("dpkg-query").args(["-Wf", "${Version}", package]));
    if let Err(why) =
        outcome(apt().args(["source", "--download-only", &format!("{package}={version}")]))
    {
        panic!("cannot download the source of {package} {version}; update that package: {why}");
    }
    let unpack = "tar -xf postgresql-*.orig.tar.* --strip-components 1 \
                  --wildcards '*/src/test/regress' '*/contrib/spi'";
    exits_with(0, Command::new("sh").args(["-c", unpack]).current_dir(directory.root()));
}

#[test]
#[ignore = "slow"]
fn the_regression_suite_of_postgresql_passes_through_the_router() {
    let Some(()) = tools::debian(&["bzip2", "postgresql"]) else { return };
    let mut provide = Command::new(source_path(".cargo/provide-postgres"));
    let bin_dir = exits_with(0, provide.env_remove(harness::Launcher::POSTGRES));
    let postgres = Postgres::at(Path::new(bin_dir.lines().next().unwrap()));
    let installed =
        Postgres::at(Path::new(&format!("/usr/lib/postgresql/{}/bin", postgres.major())));
    let Some(cluster) = Cluster::builder().postgres(&postgres).on_disk().with_app().start() else {
        return;
    };
    let directory = &cluster.directory;
    download_source(directory, &format!("postgresql-{}", postgres.major()));
    let suite = directory.path("src/test/regress");
    for source in ["src/test/regress/regress", "contrib/spi/autoinc", "contrib/spi/refint"] {
        let name = source.rsplit('/').next().unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-D_GNU_SOURCE", "-DREFINT_VERBOSE"]);
        cc.args([
            "-I",
            &installed.config("--includedir-server"),
            "-o",
            &format!("{suite}/{name}.so"),
        ]);
        exits_with(0, cc.arg(directory.path(&format!("{source}.c"))));
    }
    directory.create("results");

    let pgxs = Path::new(&installed.config("--pkglibdir")).join("pgxs");
    let mut regress = Command::new(pgxs.join("src/test/regress/pg_regress"));
    regress.arg("--bindir").arg(installed.bin_dir()).args(["--user", "postgres"]);
    regress.args([
        "--host",
        "127.0.0.1",
        "--port",
        &cluster.hosts[CLIENTS].postgres.port().to_string(),
    ]);
    regress.args(["--inputdir", &suite, "--dlpath", &suite, "--outputdir", &directory.path("")]);
    regress.args(["--max-connections", "4", "--schedule", &format!("{suite}/parallel_schedule")]);
    match outcome(regress.current_dir(directory.root())) {
        Ok(report) => println!("{}", report.lines().rev().nth(2).unwrap_or_default()),
        Err(report) => {
            let differences = fs::read_to_string(directory.path("regression.diffs"));
            panic!("{report}\n{}", differences.unwrap_or_default());
        }
    }
}
