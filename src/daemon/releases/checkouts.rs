//! Keeps the Compose files and variables of each release, and remembers the credentials that releases have
//! replaced, so that an old `.env` cannot bring one back.

use std::collections::BTreeSet;

use maelstrom_admin::api::{ApiError, Checkout, ErrorCode, Variable};
use maelstrom_base::hash::hash64;
use maelstrom_base::id::ProjectName;
use maelstrom_base::text::Join as _;
use maelstrom_catalog::Catalog;
use maelstrom_crdt::Row;
use maelstrom_crdt::row::ROW_MAX;
use maelstrom_deploy::release::{ProjectResources, Release};
use maelstrom_model::Component;
use maelstrom_model::cfg::CfgKey;
use maelstrom_model::component::ONE_OFF_LABEL;
use maelstrom_model::shell_words::quote;
use maelstrom_registry::edit::EditError;
use maelstrom_registry::rows::Rows as _;
use maelstrom_registry::rows::checkouts::CheckoutRows;
use maelstrom_registry::rows::releases::ProjectState;
use maelstrom_registry::rows::settings::SettingRows;
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The number of replaced values that are remembered for each credential.
const REPLACED_MAX: usize = 32;

/// The name of a credential, and a hash of its value. It is only ever stored encrypted.
type Mark = (String, u64);

/// The content of a row, which is this as JSON, compressed and encrypted.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Kept {
    checkout: Checkout,
    /// Oldest first.
    replaced: Vec<Mark>,
}

/// A name such as `AUTH_ENABLED` makes a credential of what is none.
fn mark(variable: &Variable) -> Option<Mark> {
    let value = variable.value.as_deref()?;
    let is_number = value
        .trim_start_matches('-')
        .bytes()
        .all(|it| it.is_ascii_digit() || it == b'.');
    let is_boolean = ["true", "false", "yes", "no", "on", "off"].contains(&&*value.to_lowercase());
    (!is_number && !is_boolean).then(|| (variable.name.clone(), hash64(value.as_bytes())))
}

impl Kept {
    fn marks(&self) -> BTreeSet<Mark> {
        self.marks_of(|it| it.secret)
    }

    /// A value that the shell overrides is left out.
    fn marks_of(&self, is_secret: impl Fn(&Variable) -> bool) -> BTreeSet<Mark> {
        let all = &self.checkout.variables;
        let shell = all.iter().filter(|it| it.path.is_none());
        let shell: BTreeSet<_> = shell.map(|it| &it.name).collect();
        let is_used =
            |it: &&Variable| it.path.is_none() || it.file.is_some() || !shell.contains(&it.name);
        let used = all.iter().filter(is_used);
        used.filter(|it| is_secret(it)).filter_map(mark).collect()
    }

    /// What a release of `checkout` keeps, if this is of the last one that has succeeded.
    fn followed_by(&self, checkout: Checkout) -> Self {
        let mut next = Self {
            checkout,
            replaced: self.replaced.clone(),
        };
        let marks = next.marks();
        let names: BTreeSet<_> = next.checkout.variables.iter().map(|it| &it.name).collect();
        let secrets: BTreeSet<_> = marks.iter().map(|(name, _)| name).collect();
        let old = self
            .marks_of(|it| secrets.contains(&it.name) || (it.secret && names.contains(&it.name)));
        next.replaced.extend(old);
        next.replaced.retain(|it| !marks.contains(it));

        for name in names {
            let mut count = next.replaced.iter().filter(|it| it.0 == *name).count();
            next.replaced.retain(|it| {
                count -= usize::from(it.0 == *name);
                it.0 != *name || count < REPLACED_MAX
            });
        }
        next
    }

    /// The credentials to which `next` gives a replaced value, unless they have that `in_place`.
    fn revived(&self, in_place: &Self, next: &Self) -> BTreeSet<String> {
        let new = &next.marks() - &in_place.marks();
        let revived = new.into_iter().filter(|it| self.replaced.contains(it));
        revived.map(|(name, _)| name).collect()
    }

    /// What a rollback to this keeps. Like the services, it has the `current` credentials.
    fn restored(mut self, current: Self) -> Self {
        let is_known = !self.checkout.files.is_empty();
        let variables = &mut self.checkout.variables;
        for now in &current.checkout.variables {
            let is_same =
                |it: &Variable| it.name == now.name && it.file.is_some() == now.file.is_some();
            let has_place = variables
                .iter()
                .any(|it| is_same(it) && it.path == now.path);
            if !variables.iter().any(is_same) && now.secret && (now.manual || !is_known) {
                variables.push(now.clone());
                self.checkout
                    .env_files
                    .extend(now.path.clone().filter(|_| now.file.is_none()));
            }

            let own = variables
                .iter_mut()
                .filter(|it| is_same(it) && (!has_place || it.path == now.path));
            for old in own.filter(|it| now.secret && (it.secret || now.declared)) {
                *old = Variable {
                    path: old.path.take(),
                    ..now.clone()
                };
            }
        }
        self.replaced = current.replaced;
        self
    }
}

/// Reads and writes the checkouts of one project.
pub(crate) struct Checkouts<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) project: &'a ProjectName,
}

impl Checkouts<'_> {
    fn open(&self, row: &Row) -> Result<Kept, ApiError> {
        let key = CheckoutRows::key(&self.project.to_string())?;
        let unreadable = |error: &dyn std::fmt::Display| {
            let project = self.project;
            ApiError::internal(format!(
                "cannot read the stored files of project {project}: {error}"
            ))
        };
        let packed = self
            .catalog
            .cluster_key
            .decrypt(&key, row)
            .map_err(|it| unreadable(&it))?;
        let text = zstd::decode_all(&*packed).map_err(|it| unreadable(&it))?;
        serde_json::from_slice(&text).map_err(|_| unreadable(&"a newer version has written them"))
    }

    /// The row is bound to the project and not to a release, so that the next one can take it over.
    fn seal(&self, kept: &Kept) -> Result<Row, ApiError> {
        let key = CheckoutRows::key(&self.project.to_string())?;
        let text = serde_json::to_vec(kept).unwrap_or_default();
        let packed =
            zstd::encode_all(&*text, 0).map_err(|it| ApiError::internal(it.to_string()))?;
        let sealed = self.catalog.cluster_key.encrypt(&key, &packed);
        let row = sealed.map_err(|it| ApiError::internal(it.to_string()))?;
        if row.bytes.len() > ROW_MAX {
            return Err(ApiError::invalid(format!(
                "project {} is too large: its Compose files and variables compress to {} bytes, and the limit is {ROW_MAX} bytes; split the project",
                self.project,
                row.bytes.len()
            )));
        }
        Ok(row)
    }

    fn row(&self, release: Option<&Release>) -> Option<Row> {
        self.catalog
            .read()
            .checkouts
            .get(self.project, release?.id)
            .cloned()
    }

    fn of(&self, release: Option<&Release>) -> Result<Option<Kept>, ApiError> {
        self.row(release).map(|row| self.open(&row)).transpose()
    }

    /// The checkout of a release, which is empty if it has none.
    pub(crate) fn read(&self, release: Option<&Release>) -> Result<Checkout, ApiError> {
        let Some(row) = self.row(release) else {
            return Ok(Checkout::default());
        };
        Ok(Checkout {
            version: version(&row),
            ..self.open(&row)?.checkout
        })
    }

    /// Gives `target` its checkout, and returns whether that differs from the one in place.
    ///
    /// # Errors
    /// A credential that is not among `reused` returns to a replaced value, or `given` is based on an
    /// outdated checkout.
    pub(crate) fn attach(
        &self,
        target: &mut ProjectState,
        given: Option<Checkout>,
        reused: &[&str],
    ) -> Result<bool, ApiError> {
        let project = self.catalog.read().projects.get(self.project).cloned();
        let row = self.row(project.as_ref().and_then(|it| it.in_place()));
        let in_place = row
            .as_ref()
            .map(|row| self.open(row))
            .transpose()?
            .unwrap_or_default();

        let Some(mut given) = given else {
            // What another client has changed must not be undone by the stored values.
            target.checkout = match row {
                Some(_) if self.changes_variables(target) => Some(self.seal(&Kept {
                    checkout: Checkout::default(),
                    ..in_place
                })?),
                row => row,
            };
            return Ok(false);
        };
        let base = std::mem::take(&mut given.version);
        if !base.is_empty() && row.as_ref().map(version) != Some(base) {
            return Err(EditError::Conflict.into());
        }

        let last = self.of(project.as_ref().and_then(|it| it.current()))?;
        let last = last.unwrap_or_else(|| self.of_secrets(false));
        let next = last.followed_by(given);
        let mut revived = last.revived(&in_place, &next);
        let overwritten = &self.of_secrets(true).marks() & &next.marks();
        revived.extend(overwritten.into_iter().map(|(name, _)| name));
        revived.retain(|name| !reused.contains(&name.as_str()));
        if !revived.is_empty() {
            return Err(refuse(&revived));
        }

        target.checkout = Some(self.seal(&next)?);
        Ok(next != in_place)
    }

    /// Gives the target of a rollback to release `number` its checkout.
    pub(crate) fn restore(&self, target: &mut ProjectState, number: u32) -> Result<(), ApiError> {
        let Some(project) = self.catalog.read().projects.get(self.project).cloned() else {
            return Ok(());
        };
        if let Some(current) = self.of(project.in_place())? {
            let old = self.of(project.releases().find(|it| it.number == number))?;
            self.keep_declared(target, &project.members, &current.checkout);
            target.checkout = Some(self.seal(&old.unwrap_or_default().restored(current))?);
        }
        Ok(())
    }

    /// Gives `target` the current secrets in place of variables that were no secrets until a command said so.
    fn keep_declared(
        &self,
        target: &mut ProjectState,
        members: &ProjectResources,
        current: &Checkout,
    ) {
        let declared = current.variables.iter().filter(|it| it.declared);
        let values: Vec<_> = declared.filter_map(|it| it.value.as_deref()).collect();
        let now = self.catalog.read().project_state(members, &[]);

        for (component, now) in now.components {
            for (name, row) in now.settings {
                let value = self.decrypt(&format!("{component}/{name}"), &row.row());
                if value.is_some_and(|value| values.iter().any(|it| value.contains(it)))
                    && let Some(wanted) = target.components.get_mut(&component)
                    && let Some(env) = wanted.doc.get_mut("env").and_then(|it| it.as_object_mut())
                    && env.remove(&name).is_some()
                {
                    wanted.settings.insert(name, row);
                    if let Ok(parsed) = Component::parse(&component, &wanted.doc) {
                        wanted.doc = parsed.to_doc_with_kind();
                    }
                }
            }
        }
    }

    /// The value of a setting, if it is a secret and text.
    fn decrypt(&self, row_name: &str, row: &Row) -> Option<String> {
        let key = SettingRows::key(&row_name.to_owned()).ok()?;
        String::from_utf8(self.catalog.cluster_key.decrypt(&key, row).ok()?).ok()
    }

    /// Whether `target` gives a deployed service other secrets or variables.
    fn changes_variables(&self, target: &ProjectState) -> bool {
        let definitions = self.catalog.read();
        let old = definitions.project_state(&target.members(), &[]);
        old.components.iter().any(|(name, old)| {
            let new = &target.components[name];
            let is_one_off = new.doc["labels"].get(ONE_OFF_LABEL).is_some();
            !is_one_off && (old.settings != new.settings || old.doc["env"] != new.doc["env"])
        })
    }

    /// The secrets of the release in place, which may have no checkout. With `overwritten`, only those that a
    /// command for one component has replaced since.
    fn of_secrets(&self, overwritten: bool) -> Kept {
        let definitions = self.catalog.read();
        let has_succeeded = definitions
            .projects
            .get(self.project)
            .is_some_and(|it| it.halted().is_none());
        let state = definitions
            .current_content(self.project)
            .filter(|_| has_succeeded);

        let mut kept = Kept::default();
        for (component, wanted) in state.iter().flat_map(|it| &it.components) {
            for (name, row) in &wanted.settings {
                let row_name = format!("{component}/{name}");
                let value = self.decrypt(&row_name, &row.row());
                let now = CfgKey::from_row_name(&row_name).and_then(|key| {
                    self.decrypt(&row_name, definitions.settings.get(&key)?.row()?)
                });
                if overwritten && (now.is_none() || now == value) {
                    continue;
                }
                kept.checkout.variables.push(Variable {
                    name: name.clone(),
                    value,
                    secret: true,
                    ..Variable::default()
                });
            }
        }
        kept
    }
}

fn version(row: &Row) -> String {
    format!("{:016x}", hash64(&row.bytes))
}

fn refuse(revived: &BTreeSet<String>) -> ApiError {
    let message = format!(
        "nothing was changed: {} would return to a value that a release has replaced, so your copy is probably outdated",
        revived.iter().join(", ")
    );
    ApiError::new(ErrorCode::Conflict, message).hint(format!(
        "to use the cluster's values, remove the env file, secret file or shell variable that has the old one; to go back on purpose, add `--reuse {}`",
        quote(&revived.iter().join(","))
    ))
}
