//! Named OpenAPI schemas for definitions, which the API carries as JSON values. The generator of
//! `docs/openapi.json` fills them in from [`maelstrom_model::schema`].

use utoipa::ToSchema;

/// The definition of a component.
#[derive(Debug, ToSchema)]
pub struct ComponentDefinition {}

/// The definition of an event source.
#[derive(Debug, ToSchema)]
pub struct SourceDefinition {}
