//! Client methods for tokens, secret rotation and node labels.

use http::Method;
use serde_json::json;

use super::{Client, ClientError};
use crate::admin::api::{
    List, NodeChange, NodeView, RotationSpec, RotationView, TokenSpec, TokenView,
    VersionPrecondition,
};

/// Token, secret rotation and node label endpoints. Each method returns a [`ClientError`] on
/// failure.
impl Client {
    pub async fn tokens(&self) -> Result<List<TokenView>, ClientError> {
        self.get(&["tokens"], &()).await
    }

    pub async fn create_token(
        &self,
        name: &str,
        spec: &TokenSpec,
    ) -> Result<TokenView, ClientError> {
        self.edit(
            Method::POST,
            &["tokens", name],
            &(),
            json!(spec).to_string(),
            &VersionPrecondition::Any,
        )
        .await
    }

    pub async fn revoke_token(&self, name: &str) -> Result<TokenView, ClientError> {
        self.edit(
            Method::DELETE,
            &["tokens", name],
            &(),
            "",
            &VersionPrecondition::Any,
        )
        .await
    }

    pub async fn rotation(&self) -> Result<RotationView, ClientError> {
        self.get(&["rotation"], &()).await
    }

    pub async fn rotate(&self, spec: &RotationSpec) -> Result<RotationView, ClientError> {
        self.edit(
            Method::POST,
            &["rotation"],
            &(),
            json!(spec).to_string(),
            &VersionPrecondition::Any,
        )
        .await
    }

    pub async fn change_node(
        &self,
        name: &str,
        change: &NodeChange,
    ) -> Result<NodeView, ClientError> {
        self.edit(
            Method::PATCH,
            &["nodes", name],
            &(),
            json!(change).to_string(),
            &VersionPrecondition::Any,
        )
        .await
    }
}
