//! Runs the `chaos` simulator under `cargo test`: saved regression scenarios and a few seeds.
//!
//! `scripts/test nightly` runs many more in an optimized build.

use std::path::Path;

use super::sim::checks::simulate;
use super::sim::coverage::Coverage;
use super::sim::script::{Script, ScriptAction};
use super::{minimize, scale};

use crate::seed_runner;

const WORLDS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/chaos/worlds");

/// Number of seeds to run. Small, because an unoptimized run takes seconds.
const SEEDS: u64 = if cfg!(debug_assertions) { 2 } else { 6 };

/// Defines a test for each saved scenario, so that they run in parallel and fail by name.
macro_rules! regression_scenarios {
    ($($name:ident,)+) => {
        $(#[test]
        fn $name() {
            let file = format!("{}.json", stringify!($name).replace('_', "-"));
            let text = std::fs::read_to_string(Path::new(WORLDS).join(file)).expect("a scenario");
            let script: Script = serde_json::from_str(&text).expect("a valid scenario");
            assert_eq!(simulate(&script, false).failure, None);
        })+

        #[test]
        fn every_saved_scenario_is_listed() {
            let saved = std::fs::read_dir(WORLDS).expect("the saved scenarios");
            assert_eq!(saved.count(), [$(stringify!($name)),+].len());
        }
    };
}

regression_scenarios! {
    all_disks_put_back,
    bystander_cut_off,
    clock_ahead_at_a_return,
    death_of_a_stranger,
    disk_put_back_alone,
    disk_put_back,
    drain_with_a_replacement_that_hangs,
    even_split,
    failed_starts_of_a_job,
    farewell_beside_a_newcomer,
    farewells_right_after_two_deaths,
    first_put_after_a_rename,
    frozen_beside_a_slow_start,
    frozen_on_a_peer_during_a_slow_start,
    goodbye_between_two_routers,
    job_on_the_smaller_side,
    job_taken_over_between_two_routers,
    job_that_is_always_busy,
    jobs_on_a_full_node,
    jobs_on_one_node,
    long_mass_failure,
    name_of_a_home_behind_a_partition,
    newcomers_beside_a_restarted_voter,
    no_memory_at_home,
    no_third_between_two_routers,
    old_verdict_passed_on_after_a_pause,
    overload_after_a_stop,
    overtaken_sheet,
    partition_taken_early,
    plan_moves_a_cold_instance,
    power_failure_during_a_pause,
    project_follows_its_volume,
    project_on_the_smaller_side,
    project_on_two_nodes,
    ready_at_the_end_of_a_pause,
    reload_in_a_cluster_of_two,
    reload_of_a_schedule_owner,
    request_before_the_first_plan,
    rollout_judged_by_a_clock_that_is_ahead,
    rows_that_wait_for_a_hanging_disk,
    run_decided_behind_a_partition,
    second_home_behind_a_partition,
    singleton_awaited_after_an_order,
    sticky_client_of_a_project_that_moves,
    stopped_by_the_last_process,
    stopped_while_the_daemon_restarts,
    two_cold_components_at_once,
    verdict_read_after_a_pause,
    voters_that_return_to_one_side,
    voters_that_return,
}

#[test]
fn scenarios_pass_and_are_deterministic() {
    for seed in 0..SEEDS {
        let script = Script::draw(seed, (3, 5));
        let first = simulate(&script, false);
        let again = simulate(&script, true);
        assert_eq!(first.failure, None, "seed {seed}");
        assert_eq!(
            (first.trace, first.coverage),
            (again.trace, again.coverage),
            "seed {seed}: two runs differ"
        );
    }
}

/// Plays the first `count` scenarios that are `is_chosen`, which must all pass.
fn play_seeds(count: u64, is_chosen: fn(&Script) -> bool) -> Coverage {
    let scripts = (0..).map(|seed| Script::draw(seed, (3, 5)));
    let scripts: Vec<_> = scripts.filter(is_chosen).take(count as usize).collect();
    let play = |nth| {
        let script = &scripts[nth as usize];
        let result = simulate(script, false);
        match result.failure {
            Some(failure) => Err(format!("replay {} --nodes 3..6: {failure:?}", script.seed)),
            None => Ok((result.trace, result.coverage)),
        }
    };
    seed_runner::run_seeds(count, play, Coverage::add).hold()
}

#[test]
fn scenarios_with_a_project_that_sleeps_pass() {
    let count = seed_runner::count("CHAOS_SLEEP_SEEDS", 2, 6);
    let seen = play_seeds(count, |script| script.mix.sleep_after_s > 0);
    assert!(seen.0.contains_key("project slept"), "{seen:?}");
}

#[test]
fn scenarios_that_end_with_a_split_pass() {
    let count = seed_runner::count("CHAOS_SPLIT_SEEDS", 1, 6);
    let seen = play_seeds(count, |script| {
        let mut last = script.steps.iter().rev().map(|step| &step.act);
        let is_split = |act: &ScriptAction| matches!(act, ScriptAction::Split { .. });
        last.next() == Some(&ScriptAction::Heal) && last.next().is_some_and(is_split)
    });
    assert!(seen.0.contains_key("clean split"), "{seen:?}");
}

#[test]
fn a_cluster_under_load_serves_every_request_and_is_quiet_when_idle() {
    let report = scale::measure(10, 10, 5).expect("no violation");
    assert_eq!((report.requests, report.failed), (700, 0), "{report}");
    let idle = &report.idle;
    let loaded = &report.loaded;
    assert!(
        (1..=2_000).contains(&(idle.total().bytes / 10 / 5)),
        "{report}"
    );
    assert_eq!(
        idle.status.messages + idle.forwarding.messages,
        0,
        "{report}"
    );
    // Four of five requests arrive at a node without an instance, and a hop takes two messages.
    assert!((700..900).contains(&loaded.forwarding.messages), "{report}");
    assert!(
        (10_000..1_000_000).contains(&report.heap_per_node),
        "{report}"
    );
}

#[test]
fn minimizing_keeps_only_the_failing_steps() {
    let is_note = |act: &ScriptAction| matches!(act, ScriptAction::Note { is_put: true, .. });
    let notes = |script: &Script| {
        script
            .steps
            .iter()
            .filter(|step| is_note(&step.act))
            .count()
    };
    let script = (0..)
        .map(|seed| Script::draw(seed, (7, 7)))
        .find(|script| notes(script) > 2)
        .expect("a scenario with more than two notes");
    assert!(script.steps.len() > 20);
    let small = minimize::minimize(script, &|script| notes(script) >= 2);
    assert_eq!(
        (small.steps.len(), notes(&small), small.mix.schedules.len()),
        (2, 2, 0)
    );
}

#[cfg(feature = "mutants")]
#[test]
fn a_mutant_is_active_on_one_thread_only() {
    use maelstrom_base::mutants::{Mutant, activate, is};

    activate(Some(Mutant::ShownEarly));
    assert!(is(Mutant::ShownEarly) && !is(Mutant::OldValueAccepted));
    std::thread::scope(|scope| {
        scope
            .spawn(|| assert!(!is(Mutant::ShownEarly)))
            .join()
            .expect("the mutant is inactive on other threads")
    });
    activate(None);
    assert!(!is(Mutant::ShownEarly));
}
