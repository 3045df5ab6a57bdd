//! Generates the reference pages for `maelstromd` and the node configuration.

use clap::{Args as _, Command, CommandFactory as _};
use maelstrom_daemon::config::Config;
use maelstrom_testing::{clap_markdown, reference};

use crate::cli::Cli;
use crate::{EXIT_CLONED_DATA_DIR, EXIT_NO_MEMBER};
use reference::{check_page, table};

const DAEMON: &str = "# maelstromd reference

`maelstromd` is the daemon that runs on every node. You can also set the options of `maelstromd serve` in the
[node configuration](configuration.md).

";

const CONFIGURATION: &str = r#"# Node configuration (maelstrom.toml)

To [set a key on all nodes](../operations/nodes.md#configure-nodes), run `maelctl cluster upgrade --set KEY=VALUE`. The
keys are in `/etc/maelstrom/maelstrom.toml`, with the values of the flags. A list may also be a TOML array on one line.

```toml
http = "[::]:80"
labels = "zone=a,disk=ssd"
```

Each key is also available as a flag of `maelstromd serve` and as an environment variable. Flags take precedence over
environment variables, which take precedence over the file.

"#;

#[test]
fn daemon_reference_is_up_to_date() {
    let mut root = Cli::command();
    root.build();
    let mut page = DAEMON.to_owned();
    for command in root.get_subcommands().filter(|it| !it.is_hide_set()) {
        page += &clap_markdown::command(command, 2);
    }
    let meanings = [
        (0, "The command succeeded, or the node shut down cleanly"),
        (1, "The command failed; see stderr for the reason"),
        (
            2,
            "A flag, environment variable or configuration key is invalid",
        ),
        (EXIT_NO_MEMBER, "`join` got no response from any node"),
        (
            EXIT_CLONED_DATA_DIR,
            "The data directory was cloned from another node (see `--new-id`)",
        ),
    ];
    let codes = meanings.map(|(code, meaning)| [code.to_string(), meaning.to_owned()]);
    page += &format!("## Exit codes\n\n{}", table(["Code", "Meaning"], codes));
    check_page("daemon", &page);
}

#[test]
fn configuration_reference_is_up_to_date() {
    let mut options = Config::augment_args(Command::new("serve").disable_help_flag(true));
    options.build();
    let rows = options.get_arguments().map(|arg| {
        let variable = clap_markdown::variable(arg).expect("an environment variable");
        let names = format!("`{}`<br>`{arg}`<br>`{variable}`", arg.get_id());
        let (description, default) = clap_markdown::describe(arg);
        [names, description, default]
    });
    let keys = table(["Key, flag and variable", "Description", "Default"], rows);
    check_page("configuration", &format!("{CONFIGURATION}{keys}"));
}
