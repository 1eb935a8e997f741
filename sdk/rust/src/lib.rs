//! The client for mq9, a message broker for AI agents with durable mailboxes.
//!
//! ```no_run
//! # async fn example() -> Result<(), mq9::Error> {
//! let client = mq9::connect("nats://127.0.0.1:4222").await?;
//! let inbox = client.mailbox_create().await?;
//! client.send(&inbox.address, "hello").priority(mq9::Priority::Urgent).await?;
//! println!("{}", client.receive(&inbox.address).await?.text());
//! client.drain().await;
//! # Ok(())
//! # }
//! ```
//!
//! When `send` returns, the message is durable: it is on the disks of a majority of the brokers.
//!
//! The program can cancel every call by dropping its future. No message is lost, and the client remains usable.
//!
//! With the feature `sealed`, agents can encrypt messages for each other: [`Connect::key`] and [`SendMessage::seal_for`].
//!
//! With the feature `opentelemetry`, the client makes spans for messages, steps and waits.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod ack_ids;
mod acks;
mod agent;
mod agent_key;
mod agent_mailbox;
mod agent_names;
mod answers;
mod arguments;
mod asking;
mod calls;
mod cleanup;
mod client;
mod commands;
mod connection;
mod consent;
mod consumer;
mod content;
mod context;
mod credentials;
mod declarations;
mod delays;
mod delivery_pause;
mod dialer;
mod dispatcher;
mod draining;
#[cfg(test)]
mod driver;
mod envelope;
mod environment;
mod errors;
mod file;
mod finite;
mod forms;
mod handlers;
mod health;
mod heartbeats;
mod inflight;
mod input_digest;
mod inspection;
mod keys;
mod leases;
mod live_output;
mod logs;
mod long_numbers;
mod message;
mod missing_keys;
mod names;
mod objects;
mod options;
mod outbox;
mod own_agents;
mod panics;
mod paths;
mod patience;
mod pattern;
mod probe;
mod queries;
mod questions;
mod raised_texts;
mod receive;
mod reference;
mod registry_watch;
mod release_check;
mod releases;
mod reordered_subtasks;
mod replay;
mod request_ids;
mod retry;
mod routing;
mod row_writer;
mod rows;
mod run;
mod run_output;
mod running_task;
mod saves;
mod schedules;
mod scope;
mod sealed_subtasks;
mod sealing;
mod sends;
mod sets;
mod sleeps;
mod snapshots;
mod spans;
mod spellings;
mod step_errors;
mod step_results;
mod step_store;
mod steps;
mod stream;
mod subtasks;
mod suite;
mod tail;
mod task;
mod task_details;
mod task_group;
mod task_identity;
mod task_link;
mod task_repair;
mod task_search;
mod task_signals;
mod task_state;
mod task_steps;
mod task_stream;
pub mod testing;
mod text_files;
mod time_limits;
mod times;
mod tls;
mod typed;
mod unordered_journal;
mod values;
mod waits;
mod watcher;
mod webhooks;
mod window;
mod wire;
mod workers;

pub use agent::Agent;
pub use answers::Answered;
pub use client::{Client, connect};
pub use consumer::{Worker, stop_signal};
pub use content::Content;
pub use context::ContextMessage;
pub use delivery_pause::DeliveryPause;
pub use errors::{Details, Error, Later};
pub use file::File;
pub use forms::approval::Approve;
pub use forms::fan_out::{AsCompleted, GivenKeys, ItemKeys, Keys, Map};
pub use forms::recorded_values::Random;
pub use handlers::typed;
pub use health::{ConnectionState, Health};
pub use live_output::Part;
pub use message::{
    Agents, GroupInfo, Json, Mailbox, MailboxInfo, Message, MsgIds, Page, Payload, Priority,
    Receipt, json,
};
pub use options::{
    Ack, Answer, ChangeTasks, CheckReplay, Connect, Consume, CountTasks, CreateMailbox, Discover,
    Exclude, Fetch, FindTask, ListMailboxes, ListTasks, Move, Nack, PauseMailbox, Query,
    ReadStream, Receive, Reply, RetryWithInput, Route, SelectSchedule, SendMessage, SendSignal,
    SetSchedule, SetWebhook, StartAgent, TaskResult, Unregister, UpdateMailbox, Watch,
    WatchRegistry,
};
pub use paths::AnnouncedServers;
pub use questions::{Ask, Question};
pub use registry_watch::{PublicMailbox, WatchUpdate};
pub use releases::ReplayDifference;
pub use routing::{AgentFilter, Routing, RoutingCandidate, capability, capability_with};
pub use running_task::{RunningTask, current_task};
pub use schedules::{Schedule, When};
pub use step_errors::{StepError, ok};
pub use steps::Step;
pub use stream::Items;
pub use task::{Task, TaskEvent, TaskStatus};
pub use task_details::{Attempt, TaskNode};
pub use task_group::{TaskGroup, TaskGroupStatus};
pub use task_repair::Pause;
pub use task_search::{BulkFailure, BulkResult, ErrorGroup, TaskCount};
pub use task_state::TaskState;
pub use task_steps::{StoredStep, UnreadSignal};
pub use webhooks::Webhook;
pub use wire::SendItem;

#[cfg(test)]
fn main() {
    driver::main();
}
