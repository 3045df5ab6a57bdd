//! AWS Lambda runtimes: their base images, and the Dockerfiles that install a function's dependencies.

use std::fs::File;
use std::path::Path;
use std::str::FromStr;

use anyhow::Context as _;
use maelstrom_model::text::Text;
use serde_json::{Value, json};

use super::source::{file_names, unreadable};
use crate::exit::Failure;

/// The repositories under `public.ecr.aws/lambda`.
const LANGUAGES: [&str; 6] = ["python", "nodejs", "ruby", "java", "dotnet", "provided"];

/// The default language and version for each suffix of a handler's file.
const DEFAULTS: [(&str, &str, &str); 6] = [
    (".py", "python", "3.13"),
    ("/__init__.py", "python", "3.13"),
    (".js", "nodejs", "22"),
    (".mjs", "nodejs", "22"),
    (".cjs", "nodejs", "22"),
    (".rb", "ruby", "3.4"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Runtime {
    language: &'static str,
    version: String,
}

impl FromStr for Runtime {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        let found = LANGUAGES.into_iter().find_map(|language| {
            let version = name
                .strip_prefix(language)?
                .trim_start_matches('.')
                .trim_end_matches(".x");
            version.starts_with(char::is_alphanumeric).then(|| Self {
                language,
                version: version.to_owned(),
            })
        });
        found.context("must be a Lambda runtime, such as python3.13, nodejs22.x, ruby3.4, java21, dotnet8 or provided.al2023")
    }
}

impl Runtime {
    /// Selects the runtime by the handler's file in `code`, a directory or zip file.
    pub(super) fn of_handler(code: &Path, handler: &str) -> Result<Self, Failure> {
        let open = || -> std::io::Result<_> { Ok(zip::ZipArchive::new(File::open(code)?)?) };
        let zip = code
            .is_file()
            .then(open)
            .transpose()
            .map_err(unreadable(code))?;
        let exists = |name: &str| match &zip {
            Some(zip) => zip
                .file_names()
                .any(|entry| entry.trim_start_matches("./") == name),
            None => code.join(name).is_file(),
        };

        let module_name = match handler.rsplit_once('.') {
            Some((module, _)) if !exists(handler) => module,
            _ => {
                return Err(Failure::usage(format!(
                "invalid handler `{handler}`: missing function name"
            ))
            .hint(
                "use FILE.FUNCTION, such as `app.handler` for the function `handler` in app.py; for \
                    compiled languages, add --runtime",
            ));
            }
        };

        let module = module_name.trim_start_matches("./").replace('.', "/");
        let found = DEFAULTS
            .into_iter()
            .find(|(suffix, ..)| exists(&format!("{module}{suffix}")));
        let (_, language, version) = found.ok_or_else(|| {
            Failure::usage(format!(
                "cannot find handler `{handler}`: {} contains no {module}.py, .js, .mjs, .cjs or .rb",
                code.display()
            ))
            .hint("check the handler name; for other languages, or a handler in a Lambda layer, add --runtime")
        })?;
        Ok(Self {
            language,
            version: version.to_owned(),
        })
    }

    pub(super) fn image(&self) -> String {
        format!("public.ecr.aws/lambda/{}:{}", self.language, self.version)
    }

    /// Returns a Dockerfile that adds the dependencies of `code` to `image`, if any are missing. It
    /// omits the code, so that an edit neither rebuilds nor uploads the image.
    pub(super) fn dockerfile(&self, code: &Path, image: &str) -> Result<Option<String>, Failure> {
        let names = file_names(code);
        let has = |name: &str| names.iter().any(|candidate| candidate == name);
        let read = |name: &str| {
            let path = code.join(name);
            File::open(&path)
                .and_then(Text::read)
                .map_err(unreadable(&path))
        };

        // `sam build` and `pip install --target` leave the manifest next to what they installed.
        if code.iter().any(|part| part == ".aws-sam")
            || names.iter().any(|name| name.ends_with(".dist-info"))
        {
            return Ok(None);
        }

        let start = format!("FROM {image}\nWORKDIR /var/deps\n");
        if self.language == "python" && has("requirements.txt") {
            let text = read("requirements.txt")?;
            let lines = text.lines().filter_map(|line| line.split('#').next());
            let words: Vec<_> = lines
                .flat_map(|line| line.split([' ', '\t', '=']))
                .filter(|word| !word.is_empty())
                .collect();
            let paths = words
                .iter()
                .copied()
                .filter(|word| word.contains(['.', '/']));
            let copies = copy_instructions(code, paths.chain(["requirements.txt"]));
            let install = "RUN python3 -m pip install --no-cache-dir -r requirements.txt";
            return Ok((!words.is_empty())
                .then(|| format!("{start}{copies}{install}\nWORKDIR /var/task\n")));
        }

        if self.language == "nodejs" && has("package.json") {
            let package: Value = serde_json::from_str(&read("package.json")?)
                .map_err(|error| Failure::other(format!("invalid package.json: {error}")))?;
            let groups = ["dependencies", "optionalDependencies"]
                .into_iter()
                .filter_map(|key| package[key].as_object());
            let versions: Vec<_> = groups.flat_map(|group| group.values()).collect();
            let paths = versions
                .iter()
                .filter_map(|version| version.as_str()?.strip_prefix("file:"));
            let copies = copy_instructions(code, paths);

            let verb = if has("package-lock.json") {
                "ci"
            } else {
                "install"
            };
            // The package's own scripts need its code. The second stage leaves the tokens of `.npmrc`
            // behind, and Node.js finds /var/node_modules from /var/task.
            return Ok((!versions.is_empty()).then(|| {
                format!(
                    "{start}{copies}COPY package*.json npm-shrinkwrap.json* .npmrc* ./\n\
                     RUN npm pkg delete scripts && npm {verb} --omit=dev --no-audit && rm -f .npmrc\n\
                     FROM {image}\nCOPY --from=0 /var/deps /var/deps\nRUN ln -s deps/node_modules /var/node_modules\n"
                )
            }));
        }
        Ok(None)
    }
}

/// Copies those `paths` that are below `code`, such as the local packages that a manifest names.
fn copy_instructions<'a>(code: &Path, paths: impl Iterator<Item = &'a str>) -> String {
    let paths = paths
        .map(|path| path.trim_start_matches("./"))
        .filter(|path| {
            path.starts_with(char::is_alphanumeric)
                && !path.contains("..")
                && code.join(path).exists()
        });
    paths
        .map(|path| format!("COPY {}\n", json!([path, path])))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn runtime_names_map_to_the_base_images_of_aws() {
        for (name, image) in [
            ("python3.12", "python:3.12"),
            ("nodejs20.x", "nodejs:20"),
            ("provided.al2023", "provided:al2023"),
        ] {
            assert_eq!(
                name.parse::<Runtime>().unwrap().image(),
                format!("public.ecr.aws/lambda/{image}")
            );
        }
        assert!("python".parse::<Runtime>().is_err() && "docker".parse::<Runtime>().is_err());
    }

    #[test]
    fn only_missing_dependencies_need_a_build() {
        let root = tempfile::tempdir().unwrap();
        for (runtime, file, content, builds) in [
            ("python3.13", "a/requirements.txt", "flask==3.0", true),
            ("python3.13", "b/requirements.txt", "# none\n", false),
            (
                "python3.13",
                ".aws-sam/build/A/requirements.txt",
                "flask",
                false,
            ),
            (
                "nodejs22.x",
                "c/package.json",
                r#"{"dependencies": {"a": "1"}}"#,
                true,
            ),
            (
                "nodejs22.x",
                "d/package.json",
                r#"{"devDependencies": {"a": "1"}}"#,
                false,
            ),
        ] {
            let path = root.path().join(file);
            let dir = path.parent().unwrap();
            fs::create_dir_all(dir).unwrap();
            fs::write(&path, content).unwrap();
            let dockerfile = runtime
                .parse::<Runtime>()
                .unwrap()
                .dockerfile(dir, "base")
                .unwrap();
            assert_eq!(dockerfile.is_some(), builds, "{file}");
        }
    }
}
