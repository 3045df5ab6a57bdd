//! Mutation testing of the simulator's oracles. Each mutant has a directed scenario in `mutants/`,
//! which must pass unmutated and violate a named property when mutated. Those of failover are
//! searched for in its own simulation, whose seeds are cheap.

use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use maelstrom_base::mutants::{self, Mutant};
use serde::Deserialize;
use strum::VariantArray as _;

use crate::chaos::code;
use crate::chaos::seed_search::{NO_PANIC_PROPERTY, run_once};
use crate::chaos::sim::script::Script;
use crate::failover;

#[derive(Deserialize)]
struct MutantScenario {
    /// The property that the mutant must violate, as the oracle names it.
    violates: String,
    #[serde(flatten)]
    script: Script,
}

impl MutantScenario {
    fn load(path: &Path) -> anyhow::Result<Self> {
        let scenario: Self = serde_json::from_str(&std::fs::read_to_string(path)?)?;
        scenario.script.check().map_err(anyhow::Error::msg)?;
        Ok(scenario)
    }

    /// Returns the violated property and the evidence, if any.
    fn run(&self, mutant: Option<Mutant>) -> Option<(&'static str, String)> {
        mutants::activate(mutant);
        let result = run_once(&self.script);
        mutants::activate(None);
        match result {
            Ok(outcome) => outcome.failure,
            Err(panic) => Some((NO_PANIC_PROPERTY, panic)),
        }
    }
}

/// Checks the given mutants, or all if `only` is empty. Returns the exit code.
pub fn run(only: &[Mutant]) -> u8 {
    let mutants = if only.is_empty() {
        Mutant::VARIANTS
    } else {
        only
    };

    let mut caught = 0;
    for &mutant in mutants {
        match check(mutant) {
            Ok(property) => {
                caught += 1;
                println!("caught  {mutant:<22} {property}");
            }
            Err(error) => println!("FAIL    {mutant:<22} {error:#}"),
        }
    }

    println!("\nmutants.total={}", mutants.len());
    println!("mutants.caught={caught}");
    if caught == mutants.len() {
        0
    } else {
        code::VIOLATION
    }
}

/// Returns the property that caught the mutant.
fn check(mutant: Mutant) -> anyhow::Result<&'static str> {
    if let Some(property) = failover::property_of(mutant) {
        mutants::activate(Some(mutant));
        let is_caught = failover::finds_violation_of(property);
        mutants::activate(None);
        ensure!(is_caught, "survived");
        return Ok(property);
    }

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("chaos/mutants/{mutant}.json"));
    let scenario = MutantScenario::load(&path)
        .with_context(|| format!("cannot load the scenario {}", path.display()))?;
    if let Some((property, evidence)) = scenario.run(None) {
        bail!("the scenario fails unmutated: {property}: {evidence}");
    }

    let (property, evidence) = scenario.run(Some(mutant)).context("survived")?;
    ensure!(
        property == scenario.violates,
        "violates {property:?} instead of {:?}: {evidence}",
        scenario.violates
    );
    Ok(property)
}
