//! Validates a project spec and converts it to the state stored with a release, pinning images and
//! encrypting secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::try_join_all;

use crate::admin::api::{ApiError, ComponentSpec, ProjectSpec};
use crate::base::id::{ComponentName, ProjectName, SourceName};
use crate::base::time::Wall;
use crate::daemon::api::{ApiContext, change};
use crate::deploy::release::find_cycle;
use crate::model::cfg::CfgKey;
use crate::model::component::{Kind, RESTART_LABEL};
use crate::model::{Component, Source};
use crate::registry::image_digest::{UnresolvedDigest, pin};
use crate::registry::rows::Rows as _;
use crate::registry::rows::releases::{DesiredComponent, ProjectSnapshot, SettingRow};
use crate::registry::rows::settings::{Setting, SettingRows};
use crate::registry::workers;

/// Maximum components per project. The largest of 98 real-world compose files has 57 services.
const COMPONENTS_MAX: usize = 200;

fn parsed<T: FromStr<Err: Display>>(what: &str, text: &str) -> Result<T, ApiError> {
    let invalid = |error| ApiError::invalid(format!("{what}: {text:.80} {error}"));
    text.parse().map_err(invalid)
}

impl ApiContext {
    /// Validates a spec. Also returns the images not found in any registry, and adds a warning for each
    /// whose registry could not be asked.
    pub(super) async fn check_spec(
        &self,
        project: &ProjectName,
        spec: ProjectSpec,
        warnings: &mut Vec<String>,
    ) -> Result<(ProjectSnapshot, Vec<String>), ApiError> {
        if !(1..=COMPONENTS_MAX).contains(&spec.components.len()) {
            let count = spec.components.len();
            return Err(ApiError::invalid(format!(
                "project {project} has {count} components; a project must have 1 to {COMPONENTS_MAX}"
            )));
        }
        let checked = spec.components.into_iter().map(async |(name, spec)| {
            let name: ComponentName = parsed("components", &name)?;
            Ok::<_, ApiError>((self.check_component(&name, spec).await?, name))
        });
        let (mut content, mut unresolved) = (ProjectSnapshot::default(), BTreeSet::new());
        for ((wanted, unpinned), name) in try_join_all(checked).await? {
            match unpinned {
                Some(unpinned) if unpinned.is_kept => warnings.push(unpinned.note),
                Some(_) => unresolved.extend(wanted.doc["image"].as_str().map(str::to_owned)),
                None => {}
            }
            content.components.insert(name, wanted);
        }
        let after = content.components.iter();
        let after = BTreeMap::from_iter(after.map(|(name, one)| (name.clone(), one.after.clone())));
        if let Some(other) = after
            .values()
            .flatten()
            .find(|one| !after.contains_key(*one))
        {
            return Err(ApiError::invalid(format!(
                "`after` refers to {other}, which is not a component of the project"
            )));
        }
        if let Some(names) = find_cycle(&after) {
            let names = Vec::from_iter(names.iter().map(ComponentName::as_str)).join(", ");
            return Err(ApiError::invalid(format!(
                "`after` forms a dependency cycle between {names}"
            )));
        }
        for (name, doc) in spec.sources {
            let name: SourceName = parsed("sources", &name)?;
            let source = Source::parse(&name, &doc);
            let source =
                source.map_err(|invalid| ApiError::fields(&format!("source {name}"), invalid))?;
            let wanted = content.components.get(&source.component);
            if wanted
                .is_none_or(|wanted| wanted.doc.get("kind").is_some_and(|kind| kind == "worker"))
            {
                return Err(ApiError::invalid(format!(
                    "event source {name}: invalid target: {} must be a service, job or function in this project",
                    source.component
                )));
            }
            content.sources.insert(name, source.to_doc());
        }
        content.seeds = content
            .mounts()
            .filter_map(|mount| Some((mount.source, mount.seed?)))
            .collect();
        content.host = spec.host;
        content.inputs = spec.inputs;
        content.notes = spec.notes;
        content.policies = spec.snapshot_policies;
        content.external_volumes = spec.external_volumes;
        Ok((content, Vec::from_iter(unresolved)))
    }

    /// Validates one component. Also returns why no registry resolved its image.
    async fn check_component(
        &self,
        name: &ComponentName,
        spec: ComponentSpec,
    ) -> Result<(DesiredComponent, Option<UnresolvedDigest>), ApiError> {
        // Authorize before the stored password is sent to an image registry.
        if self.catalog.read().component(name).is_some() {
            self.may_run(name)?;
        }
        let mut doc = spec.definition;
        if let Some(before) = self.catalog.read().component(name) {
            before.value.unmask(&mut doc);
        }
        let (doc, unpinned) = pin(&self.runtime, &self.catalog, name, doc).await;
        let mut component = Component::parse(name, &doc)
            .map_err(|invalid| ApiError::fields(&format!("component {name}"), invalid))?;
        // Dropping the label would replace the instances and run their migrations again.
        if let Some(before) = self.catalog.read().component(name)
            && let Some(time) = before.value.labels.get(RESTART_LABEL)
            && Wall::parse(time).is_some()
        {
            component
                .labels
                .insert(RESTART_LABEL.to_owned(), time.clone());
        }
        self.complete(&mut component)?;
        if spec.runs && component.kind != Kind::Job {
            return Err(ApiError::invalid(format!(
                "the `runs` field is set, but component {name} is not a job"
            )));
        }
        let mut canonical = component.to_doc();
        if workers::has_explicit_kind(&doc) {
            canonical["kind"] = serde_json::json!(component.kind);
        }
        let mut wanted = DesiredComponent {
            service: spec.service,
            doc: canonical,
            after: spec
                .after
                .iter()
                .map(|one| parsed("after", one))
                .collect::<Result<_, _>>()?,
            runs: spec.runs,
            settings: BTreeMap::new(),
        };
        for (setting, value) in spec.secrets {
            let key = CfgKey {
                component: Some(name.clone()),
                name: parsed("secrets", &setting)?,
            };
            wanted
                .settings
                .insert(setting, self.secret_row(&key, value)?);
        }
        Ok((wanted, unpinned))
    }

    /// Builds a secret's row. Reuses the current row if the value is unchanged, to avoid replacing
    /// instances.
    fn secret_row(&self, key: &CfgKey, value: Option<String>) -> Result<SettingRow, ApiError> {
        let current = self
            .catalog
            .read()
            .settings
            .get(key)
            .and_then(Setting::row)
            .cloned();
        let Some(value) = value else {
            let missing = || {
                let hint = format!(
                    "set the secret with `maelctl cfg put {} --secret --file -`",
                    key.flags()
                );
                ApiError::invalid(format!(
                    "{key} has no value: the project does not provide one, and none is stored in the cluster"
                ))
                .hint(hint)
            };
            return current.as_ref().map(SettingRow::from).ok_or_else(missing);
        };
        let value = BASE64_STANDARD.decode(value);
        let value =
            value.map_err(|_| ApiError::invalid(format!("secrets: {key} is not valid base64")))?;
        let place = SettingRows::key(&key.row_name()).map_err(change::to_api_error)?;
        let is_same =
            |row: &_| self.catalog.cluster_key.decrypt(&place, row).as_ref() == Ok(&value);
        match current.filter(is_same) {
            Some(row) => Ok((&row).into()),
            None => Ok((&self.setting_row(key, &value, true)?.0).into()),
        }
    }
}
