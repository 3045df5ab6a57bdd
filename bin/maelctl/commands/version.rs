//! `maelctl version`: prints the client version, and the node's version if it is reachable.

use crate::context::Context;
use crate::exit::Failure;

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let client_version = env!("CARGO_PKG_VERSION");
    let response = context.client.version().await;
    let node = response.as_ref().ok();
    let value = serde_json::json!({
        "api_version": maelstrom_admin::api::API_VERSION,
        "client": {"version": client_version},
        "node": node.map(|node| serde_json::json!({"version": node.version, "name": node.node, "id": node.node_id})),
    });
    let mut text = format!("maelctl {client_version}");
    if let Some(node) = node {
        text.push_str(&format!("\nnode {} {}", node.node, node.version));
    }
    context.show(&value, &text, &text)?;

    match response {
        Ok(node) if node.version != client_version => {
            context.print_status(&format!(
                "warning: maelctl version {client_version} differs from node version {}",
                node.version
            ));
        }
        Ok(_) => {}
        // An unreachable node is not a failure, because the client version has been printed.
        Err(error) => context.print_status(&format!("cannot get the node version: {error}")),
    }
    Ok(())
}
