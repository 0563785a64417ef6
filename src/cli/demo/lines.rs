//! The demo's non-interactive output: cluster status, write statistics and commands to try.

use anyhow::{Result, bail};
use pg_replica_node::api::Status;
use pg_replica_protocol::health::Verdict;
use serde_json::json;

use crate::screen::{Palette, print, status_text};

use super::nodes::{DemoCluster, DemoUser};
use super::writer::WriteResults;

/// The maximum number of recent outages to list.
const OUTAGES_SHOWN: usize = 6;

/// The elected primary, the epoch, the number of outages, and the verdict. The status is printed
/// again only when one of these changes.
type PrintedState = (Option<String>, u64, Option<usize>, Verdict);

#[derive(Default)]
pub(super) struct Lines {
    last_printed: Option<PrintedState>,
}

impl Lines {
    /// Prints the state of the cluster if something has changed.
    pub(super) fn print_changes(
        &mut self,
        cluster: &DemoCluster,
        status: Option<&Status>,
        results: Option<&WriteResults>,
    ) {
        let Some(status) = status else { return };
        let outages = results.map(|results| results.outages.len());
        let state = Some((status.primary.clone(), status.epoch, outages, status.health.verdict));
        if state == self.last_printed {
            return;
        }
        let had_writers =
            self.last_printed.as_ref().is_some_and(|(_, _, outages, _)| outages.is_some());
        self.last_printed = state;
        let directory = cluster.directory().display();
        let mut text = format!(
            "pg_replica demo: three members running {} in {directory}\n\n{}",
            cluster.installation(),
            status_text(status, Palette::Plain)
        );
        if let Some(results) = results {
            text += &format!("\n{}\n", summary(results));
            if !had_writers {
                text += &hints(cluster, status);
            }
        }
        print(&(text + "\n"));
    }
}

/// Prints the final results, and fails if any rows were lost.
pub(super) fn print_result(results: &WriteResults, as_json: bool) -> Result<()> {
    let WriteResults { acknowledged, lost, outages, errors, .. } = results;
    if as_json {
        let outages: Vec<u128> = outages.iter().map(|outage| outage.as_millis()).collect();
        let result = json!({
            "acknowledged": acknowledged, "lost": lost, "outages_ms": outages, "errors": errors
        });
        print(&format!("{result}\n"));
    } else {
        print(&format!("\n{}\n", summary(results)));
    }
    match lost {
        Some(0) | None => Ok(()),
        Some(lost) => bail!("{lost} acknowledged rows were lost"),
    }
}

fn summary(results: &WriteResults) -> String {
    let WriteResults { acknowledged, rate, since_last, outages, lost, errors, .. } = results;
    let now = if since_last.as_millis() > 250 {
        format!("no commits for {:.1} s", since_last.as_secs_f64())
    } else {
        format!("{rate} commits per second")
    };
    let lost = lost.map(|lost| format!(", {lost} lost")).unwrap_or_default();
    let hidden = outages.len().saturating_sub(OUTAGES_SHOWN);
    let shown: Vec<String> =
        outages[hidden..].iter().map(|outage| format!("{:.2} s", outage.as_secs_f64())).collect();
    let outages = match (shown.is_empty(), hidden) {
        (true, _) => format!("none (longest pause: {} ms)", results.longest_pause.as_millis()),
        (false, 0) => shown.join(", "),
        (false, hidden) => format!("{hidden} earlier, then {}", shown.join(", ")),
    };
    format!(
        "Writers: {now}; {acknowledged} rows acknowledged{lost}; outages: {outages}; \
         errors: {errors}"
    )
}

/// The connection string for the router.
pub(super) fn connection_string(cluster: &DemoCluster) -> String {
    let DemoUser { role, password } = cluster.user();
    format!("postgresql://{role}:{password}@127.0.0.1:{}/{role}", cluster.router_port())
}

/// The path of the running binary, for use in commands that the user can copy and paste.
pub(super) fn binary_path() -> String {
    std::env::current_exe().map_or_else(|_| "pg_replica".into(), |path| path.display().to_string())
}

/// Suggests commands to paste into another terminal. They work from any directory.
fn hints(cluster: &DemoCluster, status: &Status) -> String {
    let url = connection_string(cluster);
    let primary = status.primary.clone().unwrap_or_else(|| "n1".into());
    let directory = cluster.directory().join(&primary);
    let directory = directory.display();
    let program = binary_path();
    let api = cluster.api_addresses().join(",");
    let token = cluster.token_file();
    let token = token.display();
    format!(
        "\n\
         Try this in another terminal:\n\n\
         # Connect through the router; the session survives the commands below\n\
         psql '{url}'\n\
         # Kill the primary {primary} to cause a failover; the demo restarts it after 5 s\n\
         pkill -9 -f {directory}/\n\
         # Kill only PostgreSQL on {primary}\n\
         kill -9 $(head -1 {directory}/state/data/postmaster.pid)\n\
         # Make another member the primary\n\
         {program} switchover --yes --api {api} --token-file {token}\n\
         # Check whether n2 can take over\n\
         {program} explain n2 --api {api}\n\n\
         Ctrl-C stops the demo and deletes its directory.\n"
    )
}
