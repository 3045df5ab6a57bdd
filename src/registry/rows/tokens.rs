//! Registry rows for admin API tokens. Only hashes are stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use maelstrom_base::time::Wall;
use maelstrom_crdt::{Kind, Register};
use maelstrom_model::event_kind::EventKind;
use maelstrom_model::role::Role;
use maelstrom_observe::events::Subject;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows, json_row};
use crate::audit::AuditEntry;
use crate::edit::{Edit, EditError, EditOutcome, not_found};

/// Maximum number of tokens, since every request scans them.
const TOKENS_MAX: usize = 1000;

/// Permissions and metadata of a token. An unknown field may be a restriction, so it invalidates the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenGrant {
    /// SHA-256 of the secret part of the token.
    pub hash: Vec<u8>,
    pub role: Role,
    /// Project names or `prefix*` patterns. Empty allows all.
    pub only: Vec<String>,
    /// Whether a `deploy` token may use host privileges.
    pub is_privileged: bool,
    pub created: Wall,
    pub expires: Wall,
    /// The token's creator.
    pub by: String,
    /// Hash of the token that was used to create this token. Unlike a name, it is never reused.
    pub parent: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
pub struct TokenRows(pub BTreeMap<String, Arc<TokenGrant>>);

impl Rows for TokenRows {
    const KIND: Kind = Kind(23);
    type Name = String;
    type Value = Arc<TokenGrant>;
    type Stored = TokenGrant;

    fn read(_: &String, register: &Register) -> Option<Arc<TokenGrant>> {
        super::decode_winner(register)
    }

    fn set(definitions: &mut Definitions, name: String, grant: Option<Arc<TokenGrant>>) {
        super::set(&mut definitions.tokens.0, name, grant);
    }
}

impl TokenRows {
    pub fn find(&self, hash: &[u8]) -> Option<(&String, &Arc<TokenGrant>)> {
        self.0.iter().find(|(_, grant)| grant.hash == hash)
    }

    /// Whether a token and all its ancestors exist and are unexpired. Checked on every use, because
    /// a revocation cannot delete a child that another node creates concurrently.
    pub fn is_valid(&self, grant: &TokenGrant, now: Wall) -> bool {
        let chain = std::iter::successors(self.find(&grant.hash), |(_, child)| {
            self.find(child.parent.as_ref()?)
        });
        chain
            .take(self.0.len())
            .take_while(|(_, token)| now < token.expires)
            .any(|(_, token)| token.parent.is_none())
    }

    /// Returns the tokens created directly or transitively with token `name`. The holder of `name`
    /// may know their secrets.
    pub fn created_with(&self, name: &str) -> Vec<String> {
        let mut found = vec![name.to_owned()];
        let mut next = 0;
        while let Some(parent) = found.get(next).and_then(|name| self.0.get(name)) {
            for (name, grant) in &self.0 {
                if grant.parent.as_ref() == Some(&parent.hash) && !found.contains(name) {
                    found.push(name.clone());
                }
            }
            next += 1;
        }
        found.split_off(1)
    }
}

/// Creates a token. Fails if a valid token with the same name exists.
pub fn create(name: String, grant: TokenGrant) -> Edit {
    Edit::new(move |definitions, now| {
        let all = &definitions.tokens.0;
        if all
            .get(&name)
            .is_some_and(|token| definitions.tokens.is_valid(token, now))
        {
            return Err(EditError::Rejected(format!(
                "token {name} already exists; choose another name, or run `maelctl token rm {name}` first"
            )));
        }
        if all.len() >= TOKENS_MAX && !all.contains_key(&name) {
            return Err(EditError::Rejected(format!(
                "a cluster can have at most {TOKENS_MAX} tokens; revoke one first"
            )));
        }

        let only = if grant.only.is_empty() {
            String::new()
        } else {
            format!(", scoped to {}", grant.only.join(","))
        };
        let text = format!(
            "created with role {}{only}, valid until {}",
            grant.role, grant.expires
        );

        let write = TokenRows::write(&name, Some(json_row(&grant)))?;
        Ok(EditOutcome::of([write]).logged(AuditEntry::new(
            EventKind::Put,
            Subject::Token(name),
            None,
            text,
        )))
    })
}

/// Revokes a token and its descendants.
pub fn revoke(name: String) -> Edit {
    Edit::new(move |definitions, _| {
        let all = &definitions.tokens.0;
        if !all.contains_key(&name) && !definitions.unknown.is_unreadable::<TokenRows>(&name) {
            return Err(not_found("token", &name, all.keys().map(String::as_str)));
        }

        let others = definitions.tokens.created_with(&name);
        let text = if others.is_empty() {
            "revoked".to_owned()
        } else {
            format!(
                "revoked, along with the tokens that it created: {}",
                others.join(", ")
            )
        };

        let writes = others
            .iter()
            .chain([&name])
            .map(|name| TokenRows::write(name, None));
        let edit_outcome = EditOutcome::of(writes.collect::<Result<Vec<_>, _>>()?);
        Ok(edit_outcome.forced().logged(AuditEntry::new(
            EventKind::Removed,
            Subject::Token(name),
            None,
            text,
        )))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grant(hash: u8, parent: Option<u8>, expires: u64) -> Arc<TokenGrant> {
        Arc::new(TokenGrant {
            hash: vec![hash],
            role: Role::Admin,
            only: Vec::new(),
            is_privileged: false,
            created: Wall(0),
            expires: Wall(expires),
            by: String::new(),
            parent: parent.map(|hash| vec![hash]),
        })
    }

    #[test]
    fn token_is_invalid_once_an_ancestor_is_expired_revoked_or_replaced() {
        let leaf = grant(3, Some(2), 100);
        let mut rows = TokenRows(BTreeMap::from([
            ("root".to_owned(), grant(1, None, 10)),
            ("middle".to_owned(), grant(2, Some(1), 100)),
            ("leaf".to_owned(), Arc::clone(&leaf)),
        ]));
        assert!(rows.is_valid(&leaf, Wall(9)));
        assert!(!rows.is_valid(&leaf, Wall(10)));
        // The merged state after a revocation on a node that had not seen the descendants.
        rows.0.remove("root");
        assert!(!rows.is_valid(&leaf, Wall(9)));
        rows.0.insert("root".to_owned(), grant(4, None, 100));
        assert!(!rows.is_valid(&leaf, Wall(9)));
    }
}
