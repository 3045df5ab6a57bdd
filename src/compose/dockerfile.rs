//! Finds the paths that a Dockerfile reads from a build context. In doubt, it reads all of them.

/// The source that stands for the whole context.
const ALL: &str = ".";

/// A path or pattern that an instruction reads.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Read {
    pub(super) source: String,
    /// The patterns of `--exclude`, relative to the source.
    pub(super) excluded: Vec<String>,
}

/// What the Dockerfile `text` reads from the additional context of this name, or else from the main one.
/// Every stage counts, because a later one can take whatever an earlier one has made of a file.
pub(super) fn reads(text: &str, context: Option<&str>) -> Vec<Read> {
    let is_context = |from: Option<&str>| match (from, context) {
        (Some(from), Some(name)) => from.eq_ignore_ascii_case(name) || from.contains('$'),
        (from, name) => from == name,
    };
    let read = |source: &str, excluded: &[&str]| {
        // Build arguments are not filled in here.
        let source = if source.contains('$') { ALL } else { source };
        Read {
            source: source.to_owned(),
            excluded: excluded.iter().copied().map(str::to_owned).collect(),
        }
    };

    let mut all = Vec::new();
    let mut has_stage = false;
    for line in instructions(text) {
        let words = line.split_whitespace();
        let mut words = words.skip_while(|word| word.eq_ignore_ascii_case("ONBUILD"));
        let instruction = words.next().unwrap_or_default().to_ascii_uppercase();
        let words: Vec<_> = words.collect();
        let flags = words.iter().take_while(|word| word.starts_with("--"));
        let (flags, arguments) = words.split_at(flags.count());

        match instruction.as_str() {
            "FROM" => {
                has_stage = true;
                // The triggers of a base image are not visible here.
                let base = arguments.first().copied().unwrap_or_default();
                if is_context(Some(base)) || base.contains("onbuild") {
                    all.push(read(ALL, &[]));
                }
            }
            "COPY" | "ADD" if is_context(values(flags, "--from").pop()) => {
                let excluded = values(flags, "--exclude");
                all.extend(sources(arguments).iter().map(|it| read(it, &excluded)));
            }
            "RUN" => {
                for mount in values(flags, "--mount") {
                    let options: Vec<_> = mount.split(',').collect();
                    let option = |name| values(&options, name).pop();
                    if option("type").is_none_or(|it| it == "bind") && is_context(option("from")) {
                        let source = option("source").or_else(|| option("src"));
                        all.push(read(source.unwrap_or(ALL), &[]));
                    }
                }
            }
            _ => {}
        }
    }

    // A file without a stage is for another frontend.
    if !has_stage {
        all.push(read(ALL, &[]));
    }
    all
}

/// Joins continued lines, and drops comments.
fn instructions(text: &str) -> Vec<String> {
    let is_backtick = text
        .lines()
        .take_while(|line| line.starts_with('#'))
        .any(|line| line.replace(' ', "").eq_ignore_ascii_case("#escape=`"));
    let escape = if is_backtick { '`' } else { '\\' };

    let mut all = Vec::new();
    let mut open = String::new();
    for line in text.lines().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        open.push_str(line.strip_suffix(escape).unwrap_or(line));
        if !line.ends_with(escape) {
            all.push(std::mem::take(&mut open));
        }
    }
    all.push(open);
    all
}

/// The values of the options `NAME=VALUE` of one name.
fn values<'a>(options: &[&'a str], name: &str) -> Vec<&'a str> {
    let pairs = options.iter().filter_map(|option| option.split_once('='));
    pairs
        .filter(|(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim_matches(['"', '\'']))
        .collect()
}

/// The arguments of `COPY` or `ADD` without the destination.
fn sources(arguments: &[&str]) -> Vec<String> {
    let unquoted = arguments.iter().map(|word| word.replace(['"', '\''], ""));
    let listed = serde_json::from_str::<Vec<String>>(&arguments.join(" "));
    let mut paths = listed.unwrap_or_else(|_| unquoted.collect());
    paths.pop();
    paths
}
