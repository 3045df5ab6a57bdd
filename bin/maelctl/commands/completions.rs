//! `maelctl completions`: prints a script for the shell. The script asks maelctl for completions, which
//! include names from the cluster.

use clap_complete::env::Shells;

use crate::context::Context;
use crate::exit::Failure;
use crate::names;

const EXAMPLES: &str = "\
Examples:
  echo 'source <(maelctl completions bash)' >> ~/.bashrc
  echo 'source <(maelctl completions zsh)' >> ~/.zshrc
  maelctl completions fish > ~/.config/fish/completions/maelctl.fish
";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the shell
    #[arg(value_parser = ["bash", "elvish", "fish", "powershell", "zsh"])]
    shell: String,
}

pub(crate) fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let failed = |error: std::io::Error| {
        Failure::other(format!("cannot write the completion script: {error}"))
    };
    let shells = Shells::builtins();
    let shell = shells
        .completer(&args.shell)
        .ok_or_else(|| Failure::usage("completions are not supported for this shell"))?;

    let mut script = Vec::new();
    shell
        .write_registration(
            names::COMPLETE_ENV_VAR,
            "maelctl",
            "maelctl",
            "maelctl",
            &mut script,
        )
        .map_err(failed)?;
    context.data(&script)
}
