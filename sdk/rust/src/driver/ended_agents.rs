//! A program forgets the agents that have ended, unless it needs their tokens.

use std::sync::Arc;

use serde_json::json;
use tokio::runtime::Builder;

use crate::agent_names::owner_token;
use crate::errors::Error;
use crate::own_agents::{ENDED_AGENTS_MAX, OwnAgents, derived_addresses};

const KEY: &str = "the agent key";

pub(super) fn run() {
    let agents = Arc::new(OwnAgents::default());
    let start = |name: &str, key: &str| {
        agents.add(name, &format!("{name}~{}", owner_token(key, name)), KEY)
    };
    let run_others =
        || (0..ENDED_AGENTS_MAX).for_each(|number| drop(start(&format!("other{number}"), KEY)));
    let known = || ["twice", "secret", "old", "other0"].map(|name| agents.has(name));

    let running = start("twice", KEY);
    drop(start("twice", KEY));
    drop(start("secret", "another key"));
    drop(start("old", KEY));
    let dead_letters = agents.complete("old.dead");
    run_others();
    assert_eq!(known(), [true, true, false, true]);
    assert!(!agents.has("old.dead"));
    assert_eq!(
        agents.with_owner(json!({"name": "old"})),
        json!({"name": "old"})
    );
    assert!(derived_addresses(KEY, "old.dead").contains(&dead_letters));

    agents.on_mailbox_removed("secret.dead"); // The broker can create it again, with the same token.
    assert!(agents.has("secret.dead"));
    agents.on_mailbox_removed("secret");
    drop(running);
    run_others();
    assert_eq!(known(), [false, false, false, true]);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(card_of_a_forgotten_agent()).unwrap();
    println!("done");
}

/// The agent key gives the token. A new name needs none.
async fn card_of_a_forgotten_agent() -> Result<(), Error> {
    let client = crate::connect("").await?;
    let zebra = client.agent("Forgotten Zebra", "").await?;
    let address = zebra.address.clone();
    zebra.close().await;
    let card = json!({"name": "Forgotten Zebra"});
    client.agent_register(&card).await?;
    for other in (0..ENDED_AGENTS_MAX).map(|number| format!("other{number}")) {
        drop(client.core.own_agents.add(&other, &other, ""));
    }
    assert!(!client.core.own_agents.has(&address));
    client.agent_report(&card).await?;
    client.agent_unregister().mailbox(&address).await?;
    client.agent_register(&json!({"name": "New Zebra"})).await?;
    client.agent_unregister().name("New Zebra").await
}
