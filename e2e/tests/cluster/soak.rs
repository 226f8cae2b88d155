//! All features at once, under random faults: encryption, snapshots, backups, trimming, a pool that
//! is 85 % full, and pods that verify their data.

mod faults;
mod footprint;
mod loads;
mod site;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use curve_e2e::kubectl;

use self::faults::Faults;
use self::footprint::Footprints;
use self::site::{Ballast, SCHEDULES, Site};

const QUIET: Duration = Duration::from_secs(10);
/// A schedule must succeed at least this often on average, although faults may fail some runs.
const SUCCESS_PERIOD: Duration = Duration::from_secs(360);

fn setting(name: &str) -> Result<Option<u64>> {
    let value = std::env::var(name).ok();
    let parse = |text: String| text.parse().with_context(|| format!("{name}={text} is no number"));
    value.map(parse).transpose()
}

/// How often the API server was asked to write the status of a CurvePool.
fn pool_status_writes() -> Result<u64> {
    let labels = r#"resource="curvepools",scope="resource",subresource="status""#;
    let metrics = kubectl::run(&["get", "--raw", "/metrics"])?;
    let requests = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
    let counts = requests.filter(|line| line.contains(labels));
    Ok(counts.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

#[test]
fn verified_data_outlasts_random_faults_in_a_nearly_full_pool_and_nothing_leaks() -> Result<()> {
    let length = Duration::from_secs(60 * setting("CURVE_SOAK_MINUTES")?.unwrap_or(30));
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let seed = setting("CURVE_SOAK_SEED")?.unwrap_or(now);
    println!("CURVE_SOAK_SEED={seed}");
    let site = Site::create()?;
    let (writes_before, started) = (pool_status_writes()?, Instant::now());
    loads::start(&site)?;
    // The usage has changed all the time, but a ready pool is reconciled only every 15 s.
    let writes = pool_status_writes()? - writes_before;
    ensure!((1..=started.elapsed().as_secs() / 10).contains(&writes), "{writes} status writes");
    let mut ballast = Ballast::create(&site)?;
    site.start_schedules()?;

    let (mut faults, mut footprints) = (Faults::new(seed), Footprints::default());
    let mut successes = SCHEDULES.map(|_| BTreeSet::new());
    let mut injected = Vec::new();
    let began = Instant::now();
    while began.elapsed() < length {
        let injected_at = SystemTime::now();
        let fault = faults.inject_next(&site)?;
        site.wait_repaired().with_context(|| format!("after: {fault}"))?;
        std::thread::sleep(QUIET);
        loads::check_running(&site).with_context(|| format!("after: {fault}"))?;
        let percent = ballast.adjust(&site)?;
        println!("{:>5} s: {fault}; the pool is {percent} % full", began.elapsed().as_secs());
        injected.push((injected_at, fault));
        footprints.sample(&site)?;
        for (schedule, times) in SCHEDULES.iter().zip(&mut successes) {
            times.extend(site.last_success(schedule)?);
        }
    }

    for (schedule, times) in SCHEDULES.iter().zip(successes) {
        println!("{schedule} has succeeded {} times", times.len());
        ensure!(times.len() as u64 >= length.as_secs() / SUCCESS_PERIOD.as_secs(), "{times:?}");
    }
    loads::stop(&site)?;
    loads::print_pauses(&site, &injected)?;
    ballast.remove(&site)?;
    loads::check_copies(&site)?;
    footprints.check_flat()?;
    site.remove()
}
