//! Authorization of the calls that an instance makes: its code has no more permissions than the
//! tokens that wrote it.

use std::sync::Arc;

use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{Change, Denied, Principal, Token};
use crate::base::id::ComponentName;
use crate::model::Component;
use crate::proxy::AllowedRevisions;
use crate::registry::rows::Definitions;
use crate::registry::rows::authors::Input;

/// The tokens that wrote the inputs of a new instance. They are stored with the instance, because
/// it keeps running for a while after those inputs are replaced or removed.
pub(crate) fn instance_authors(definitions: &Definitions, component: &Component) -> Vec<Value> {
    let name = &component.name;
    let mut inputs = vec![Input::Definition(name.clone())];
    let current = definitions.component(name);
    if current.is_none_or(|entry| entry.value.fingerprint(None) != component.fingerprint(None)) {
        inputs.push(Input::Revisions(name.clone()));
    }
    let settings = definitions.settings.resolve(component).into_iter();
    inputs.extend(settings.map(|one| Input::Setting(one.key)));
    let volumes = Change::new(definitions, &Principal::System).volumes(component);
    inputs.extend(volumes.into_iter().map(Input::Volume));
    let mut authors = Vec::from_iter(
        inputs
            .iter()
            .filter_map(|input| definitions.authors.of(input)),
    );
    authors.dedup();
    authors.into_iter().map(|token| json!(token)).collect()
}

/// The identity of a connection to one of an instance's service mesh sockets.
#[derive(Debug, Clone)]
pub(crate) struct CallingInstance {
    component: ComponentName,
    /// `None` if the connection cannot be attributed to the instance.
    authors: Option<Arc<[Token]>>,
}

impl CallingInstance {
    /// `authors` is the result of [`instance_authors`].
    pub(crate) fn new(component: ComponentName, authors: &[Value]) -> Self {
        let authors = authors
            .iter()
            .map(|one| Token::deserialize(one).ok())
            .collect();
        Self { component, authors }
    }

    /// The identity of another user's process that connects to this instance's socket.
    pub(crate) fn anonymous(&self) -> Self {
        Self {
            component: self.component.clone(),
            authors: None,
        }
    }

    /// The tokens that restrict a call. A dependency that an admin declared is a grant.
    fn restricted_by<'a>(
        &'a self,
        definitions: &'a Definitions,
        callee: &ComponentName,
    ) -> Option<Vec<&'a Token>> {
        // A new health command runs in existing instances, so the current author counts too.
        let current = definitions
            .authors
            .of(&Input::Definition(self.component.clone()));
        let mut tokens = Vec::from_iter(self.authors.as_ref()?.iter().chain(current));
        if !tokens.is_empty()
            && self.uses(definitions, callee)
            && definitions
                .authors
                .of(&Input::Call(self.component.clone(), callee.clone()))
                .is_none()
        {
            tokens.clear();
        }
        Some(tokens)
    }

    fn uses(&self, definitions: &Definitions, callee: &ComponentName) -> bool {
        let entry = definitions.component(&self.component);
        entry.is_some_and(|entry| entry.value.uses.iter().any(|one| one.component == *callee))
    }

    /// The revisions that a service mesh call may reach. The scope was checked when the dependency
    /// was written.
    pub(crate) fn mesh_revisions(
        &self,
        definitions: &Definitions,
        callee: &ComponentName,
    ) -> AllowedRevisions {
        match self.restricted_by(definitions, callee) {
            Some(tokens) if tokens.is_empty() => AllowedRevisions::Any,
            _ => AllowedRevisions::Unprivileged { or_service: true },
        }
    }

    /// Authorizes a request to the Lambda API. Returns the token on whose behalf it is made, if any.
    pub(crate) fn authorize_invoke(
        &self,
        definitions: &Definitions,
        function: &Component,
    ) -> Result<Option<Token>, Denied> {
        let (caller, name) = (&self.component, &function.name);
        if let Some(preview) = definitions.previews.of(caller)
            && definitions.previews.of(name) != Some(preview)
        {
            return Err(Denied {
                message: format!(
                    "preview environment {preview} is isolated, so {caller} may not invoke {name}"
                ),
                hint: "to invoke a function in the same preview environment, use the name `${COMPOSE_PROJECT_NAME}-SERVICE` in the Compose file"
                    .to_owned(),
            });
        }
        let tokens = self
            .restricted_by(definitions, name)
            .ok_or_else(|| Denied {
                message: "access denied: this Lambda API endpoint belongs to an instance that runs as another user".to_owned(),
                hint: "use the calling instance's own `AWS_ENDPOINT_URL_LAMBDA`, or the node's `lambda_api` address"
                    .to_owned(),
            })?;
        let explain = |denied: Denied| Denied {
            message: format!(
                "component {caller} is limited to the permissions of the token that deployed it: {}",
                denied.message
            ),
            hint: format!(
                "an admin can allow the call by adding {name} to the `uses` list of {caller}"
            ),
        };
        for token in &tokens {
            if !self.uses(definitions, name) {
                token.require("function", name.as_str()).map_err(explain)?;
            }
            token
                .require_unprivileged("invoke", function)
                .map_err(explain)?;
        }
        Ok(tokens.into_iter().next().cloned())
    }
}
