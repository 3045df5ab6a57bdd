//! `maelctl deploy`: generates a Compose file for a directory or zip file, and applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use maelstrom::compose::{AllowRule, FILE_NAMES, PermissionKind};
use maelstrom::model::component::merge;
use maelstrom::model::shell_words;
use serde_json::{Value, json};

use super::ApplyArgs;
use super::lambda::Runtime;
use crate::cli;
use crate::context::Context;
use crate::exit::{Exit, Failure};

const EXAMPLES: &str = "\
Examples:
  maelctl deploy
  maelctl deploy --handler handler.handler --host hello.example.com
  maelctl deploy function.zip --handler index.handler --runtime nodejs20.x --layer tools.zip
  maelctl deploy site --command 'python3 -m http.server $PORT'
  maelctl deploy --handler app.handler --route 'GET /todos/{id}' --print > compose.yaml
";

const AFTER_HELP: &str = "\
    If the directory contains a Compose file or Dockerfile, maelctl uses it by default. \
    Otherwise, --handler runs the code as an AWS \
    Lambda function, and --command runs it as a host process. Env files, .git and the entries of \
    .gitignore and .maelignore are not uploaded as code. Without a Compose file, --env-file sets the \
    application's environment variables. Each deployment replaces the previous definition, so \
    pass all flags every time, or generate a Compose file with --print.";

#[derive(Debug, clap::Args)]
#[command(before_help = EXAMPLES, after_help = AFTER_HELP)]
pub(crate) struct DeployArgs {
    /// Directory or zip file to deploy
    #[arg(default_value = ".")]
    path: PathBuf,
    #[command(flatten)]
    service: ServiceArgs,
    /// Print the Compose file instead of deploying it
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    apply: ApplyArgs,
}

/// The flags that describe the generated service.
#[derive(Debug, Default, PartialEq, clap::Args)]
struct ServiceArgs {
    /// Lambda handler, such as app.handler for the function `handler` in app.py or app.js
    #[arg(long, value_name = "FILE.FUNCTION")]
    handler: Option<String>,
    /// Lambda runtime, such as python3.12 or provided.al2023 [default: python3.13, nodejs22.x or
    /// ruby3.4, depending on the handler's file]
    #[arg(long, value_name = "NAME", requires = "handler")]
    runtime: Option<Runtime>,
    /// Image that runs the handler [default: AWS's base image for the runtime]
    #[arg(long, value_name = "IMAGE", requires = "handler")]
    base_image: Option<String>,
    /// Directory or zip file to add to /opt as a Lambda layer (repeatable)
    #[arg(long = "layer", value_name = "PATH", requires = "handler")]
    layers: Vec<PathBuf>,
    /// Do not install requirements.txt or package.json, because the code includes its dependencies
    #[arg(long, requires = "handler")]
    no_install: bool,
    /// Payload format of the handler's HTTP events [default: 2.0]
    #[arg(long, value_name = "FORMAT", requires = "handler", value_parser = ["2.0", "1.0", "alb"])]
    events: Option<String>,
    /// Command that serves HTTP on $PORT, for nodes with the process runtime. With --handler, the
    /// command is the Lambda runtime interface client
    #[arg(long, value_name = "'CMD ARGS'", conflicts_with_all = ["runtime", "base_image", "layers"])]
    command: Option<String>,
    /// HTTP route, such as 'GET /todos/{id}' (repeatable) [default: all requests]
    #[arg(long = "route", value_name = "ROUTE")]
    routes: Vec<String>,
    /// Set an environment variable (repeatable)
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = cli::pair)]
    env: Vec<(String, String)>,
}

pub(crate) async fn deploy(args: DeployArgs, context: &Context) -> Result<(), Failure> {
    let DeployArgs {
        path,
        mut service,
        print,
        mut apply,
    } = args;
    let path = path.canonicalize().map_err(unreadable(&path))?;
    if !path.is_dir()
        && !path
            .extension()
            .is_some_and(|end| end == "zip" || end == "jar")
    {
        return Err(
            Failure::usage(format!("{} is not a directory or zip file", path.display()))
                .hint("specify the directory that contains the code, or a Compose file with -f"),
        );
    }
    let dir = if path.is_dir() {
        path.clone()
    } else {
        path.with_file_name("")
    };
    let which = &mut apply.what.which;
    // Paths on the command line are relative to the current directory, not to the project.
    for file in which
        .files
        .iter_mut()
        .chain(&mut which.env_files)
        .chain(&mut service.layers)
    {
        *file = std::path::absolute(&*file).map_err(unreadable(file))?;
    }
    which.dir = Some(dir.clone());
    // `--print > compose.yaml` creates an empty file first.
    let mut found = FILE_NAMES.iter().map(|name| path.join(name));
    let found = found.find(|file| file.metadata().is_ok_and(|file| file.len() > 0));
    if let Some(file) = which.files.first().or(found.as_ref()) {
        if service != ServiceArgs::default() {
            return Err(
                Failure::usage(format!("cannot configure the service with flags: {} already defines the project", file.display()))
                    .hint("edit the Compose file instead of passing flags such as --handler, --command and --env"),
            );
        }
        if print {
            // A link in a stranger's project must not reveal a file of this machine.
            let target = file.canonicalize().map_err(unreadable(file))?;
            if which.files.is_empty() && !target.starts_with(&dir) {
                let problem = format!("{} resolves outside the project directory", file.display());
                return Err(Failure::new(Exit::Failure, problem)
                    .hint("if you trust this path, specify the Compose file with -f"));
            }
            return context.data(&fs::read(file).map_err(unreadable(file))?);
        }
        return super::apply(apply, context).await;
    }

    let mut app = service.generate(&path, &dir)?;
    if !which.env_files.is_empty() {
        app["env_file"] = which
            .env_files
            .iter()
            .map(|file| relative(file, &dir))
            .collect();
    }
    let mut file = json!({"services": {"app": app}});
    let name = which.project_name.clone().or_else(|| {
        let stem = path
            .file_stem()
            .filter(|_| path.is_file())?
            .to_string_lossy()
            .to_lowercase();
        Some(stem.replace(|c: char| !c.is_ascii_alphanumeric(), "-"))
    });
    merge(&mut file, &json!({"name": name}));
    if let Some(host) = apply.what.host.as_ref().filter(|_| print) {
        file["x-maelstrom"] = json!({"host": host});
    }
    escape(&mut file);
    let text = serde_saphyr::to_string(&file)
        .map_err(|error| Failure::new(Exit::Failure, error.to_string()))?;
    if print {
        return context.show(&file, "app", text.trim_end());
    }
    which.generated = Some(text);
    // What the caller typed needs no further consent.
    for named in which.env_files.iter().chain(&service.layers) {
        let named = named.canonicalize().map_err(unreadable(named))?;
        apply.what.allow.push(AllowRule::Exact(
            PermissionKind::LocalPaths,
            named.display().to_string(),
        ));
    }
    apply
        .what
        .allow
        .push(AllowRule::Kind(PermissionKind::HostProcess));
    if app["build"].is_object() {
        context.print_status(
            "note: dependencies are installed with the local Docker daemon; add --no-install if the code already includes them",
        );
    }
    super::apply(apply, context).await
}

impl ServiceArgs {
    /// Returns the Compose service for the code at `path`, in the project directory `dir`.
    fn generate(&self, path: &Path, dir: &Path) -> Result<Value, Failure> {
        let code = relative(path, dir);
        let names_image = self.runtime.is_some() || self.base_image.is_some();
        let mut service = if let Some(line) = &self.command {
            let words =
                shell_words::split(line).map_or_else(|_| json!(["sh", "-c", line]), Value::from);
            json!({"x-maelstrom": {"command": words, "code": code, "max": 10}})
        } else if path.join("Dockerfile").is_file() && !names_image {
            json!({"build": "."})
        } else if let Some(handler) = &self.handler {
            let runtime = self
                .runtime
                .clone()
                .map_or_else(|| Runtime::of_handler(path, handler), Ok)?;
            let image = self.base_image.clone().unwrap_or_else(|| runtime.image());
            let dockerfile = if self.no_install {
                None
            } else {
                runtime.dockerfile(path, &image)?
            };
            let mut service = match dockerfile {
                Some(text) => json!({"build": {"context": ".", "dockerfile_inline": text}}),
                None => json!({"image": image}),
            };
            service["x-maelstrom"] = json!({"code": code});
            service
        } else {
            return Err(Failure::usage(format!(
                "no Compose file or Dockerfile found in {}",
                path.display()
            ))
            .hint(
                "add `--handler FILE.FUNCTION` for a Lambda function, or `--command 'CMD ARGS'` \
                 for a host process. Alternatively, build an image with buildpacks (`pack build \
                 NAME --builder heroku/builder:24`) and run `maelctl comp put NAME --image NAME`",
            ));
        };
        let mut own = match &self.handler {
            Some(handler) => json!({"kind": "function", "handler": handler, "events": self.events}),
            None => json!({"min": 0}),
        };
        own["http"] = if self.routes.is_empty() {
            json!(["/"])
        } else {
            json!(self.routes)
        };
        if !self.layers.is_empty() {
            own["layers"] = self
                .layers
                .iter()
                .map(|layer| relative(layer, dir))
                .collect();
        }
        merge(&mut service["x-maelstrom"], &own);
        if !self.env.is_empty() {
            service["environment"] = json!(BTreeMap::from_iter(self.env.iter().cloned()));
        }
        Ok(service)
    }
}

/// The error for a forgotten `--env-file`, which would remove the secrets of the running version.
pub(super) fn missing_env_file(inputs: &BTreeSet<String>) -> Failure {
    let names = Vec::from_iter(inputs.iter().map(String::as_str)).join(",");
    Failure::new(Exit::Failure, "--env-file is required, because an earlier release was deployed with an env file")
        .hint(format!("nothing was changed; add --env-file to keep the environment variables, or remove them with `--unset {names}`"))
}

/// The sorted names in a directory. Packaging reports one that is unreadable.
pub(super) fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names =
        Vec::from_iter(entries.filter_map(|entry| entry.file_name().into_string().ok()));
    names.sort();
    names
}

pub(super) fn unreadable(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        Failure::new(
            Exit::Failure,
            format!("cannot read {}: {error}", path.display()),
        )
    }
}

/// Writes a path as a Compose file in `dir` would.
fn relative(path: &Path, dir: &Path) -> String {
    Path::new(".")
        .join(path.strip_prefix(dir).unwrap_or(path))
        .display()
        .to_string()
}

/// Doubles each `$`, so that interpolation leaves the strings of a Compose file unchanged.
fn escape(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape),
        Value::Object(entries) => entries.values_mut().for_each(escape),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
