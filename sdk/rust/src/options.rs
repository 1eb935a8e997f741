//! The options of all calls. `client.send(address, "hello").priority(Priority::Urgent).await` sets one and then calls.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::credentials::TokenFunction;
use crate::errors::{Error, Failure};
use crate::health::{Health, Listener};
use crate::message::{Json, Priority};
use crate::paths::AnnouncedServers;
use crate::stream::Items;
use crate::wire::SendItem;

/// The result of a call that is under way. Dropping it cancels the call, and loses no message.
pub type Reply<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// The type of the parameter of a setter.
macro_rules! parameter {
    (String) => { impl Into<String> };
    (Strings) => { impl IntoIterator<Item = impl Into<String>> };
    ($kind:ident) => { $kind };
}

/// The type of the field that contains the option.
macro_rules! stored {
    (Strings) => { Vec<String> };
    ($kind:ident) => { $kind };
}

macro_rules! converted {
    (String $value:ident) => {
        $value.into()
    };
    (Strings $value:ident) => {
        $value.into_iter().map(Into::into).collect()
    };
    ($kind:ident $value:ident) => {
        $value
    };
}

/// Defines a call with options, and one setter for each option. An option that is not set has its default.
/// A field after `+` has no generated setter.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident, $options:ident $(+ $inner:ident: $inner_kind:ident)* {
        $($(#[$option_doc:meta])* $option:ident: $kind:ident,)*
    })*) => {$(
        #[derive(Clone, Default, PartialEq)]
        pub(crate) struct $options {
            $(pub $option: Option<stored!($kind)>,)*
            $(pub $inner: Option<$inner_kind>,)*
        }

        $(#[$doc])*
        #[must_use = "a call does nothing until it is awaited or started"]
        pub struct $name<T> {
            pub(crate) options: $options,
            run: Box<dyn FnOnce($options) -> T + Send>,
        }

        impl<T> $name<T> {
            pub(crate) fn new(run: impl FnOnce($options) -> T + Send + 'static) -> Self {
                Self { options: $options::default(), run: Box::new(run) }
            }

            $($(#[$option_doc])*
            pub fn $option(mut self, value: parameter!($kind)) -> Self {
                self.options.$option = Some(converted!($kind value));
                self
            })*

            /// Set an option by its name, for the driver.
            #[cfg(test)]
            pub(crate) fn set(mut self, name: &str, value: &serde_json::Value) -> Result<Self, Error> {
                match name {
                    $(stringify!($option) => self.options.$option = Some(crate::driver::Given::given(value)?),)*
                    _ => panic!("{} has no option {name}", stringify!($name)),
                }
                Ok(self)
            }
        }

        impl<T> $name<Reply<T>> {
            /// A call that the program awaits.
            #[allow(dead_code)] // some are started instead
            pub(crate) fn call<F>(run: impl FnOnce($options) -> F + Send + 'static) -> Self
            where
                F: Future<Output = Result<T, Error>> + Send + 'static,
            {
                Self::new(|options| Box::pin(run(options)))
            }
        }

        impl<T> IntoFuture for $name<Reply<T>> {
            type Output = Result<T, Error>;
            type IntoFuture = Reply<T>;

            fn into_future(self) -> Reply<T> {
                (self.run)(self.options)
            }
        }
    )*};
}

pub(crate) type Headers = BTreeMap<String, String>;
type Durations = Vec<Duration>;
type SendItems = Vec<SendItem>;
type TokenOption = Callback<TokenFunction>;
type ListenerOption = Callback<Listener>;

/// A function in the options. It is equal to no other one.
#[derive(Clone)]
pub(crate) struct Callback<F>(pub F);

impl<F> PartialEq for Callback<F> {
    fn eq(&self, _: &Self) -> bool {
        false
    }
}

calls! {
    /// A connection that is not established yet: [`connect`](crate::connect).
    Connect, ConnectOptions + token_function: TokenOption + on_connection: ListenerOption {
        /// The deadline of calls: 5 s. Time in which a slow link transfers data does not count.
        timeout: Duration,
        /// The deadline for the first connection: 5 s.
        connect_timeout: Duration,
        /// The number of attempts for each address after the connection is lost; unlimited by default, and with 0.
        reconnect_attempts: usize,
        /// The pause between attempts: 250 ms.
        reconnect_delay: Duration,
        /// The client replaces a connection on which the server has not responded for twice this time: 2 s.
        silence: Duration,
        /// Whether the client also uses the addresses that brokers announce: `MQ9_ANNOUNCED_SERVERS`, or else `Auto`.
        announced_servers: AnnouncedServers,
        /// The name of the user, if it is not in the URL.
        user: String,
        /// The password of the user.
        password: String,
        /// A file with the password, which the client reads at each dial.
        password_file: String,
        /// A token instead of a user.
        token: String,
        /// A file with the token, which the client reads at each dial.
        token_file: String,
        /// A `.creds` file of a NATS user, or a file with the seed of an nkey.
        credentials: String,
        /// Send nothing to a server without TLS, as with a `tls://` URL.
        tls: bool,
        /// Require TLS, and begin its handshake at once, as a load balancer that terminates TLS expects. Otherwise, a client
        /// that requires TLS detects this after 250 ms.
        tls_first: bool,
        /// The PEM file with the certificates of the authorities to trust, instead of those of the system.
        tls_ca: String,
        /// The PEM file with the certificate of this client.
        tls_cert: String,
        /// The PEM file with the key for this certificate.
        tls_key: String,
        /// The name of the connection in the monitoring: "mq9-rust".
        name: String,
        /// The beginning of the subjects for replies: "_INBOX".
        inbox_prefix: String,
        /// The broker adds this prefix to all addresses and names: `MQ9_TENANT`. It replaces `inbox_prefix`.
        tenant: String,
        /// The key file of this program for sealed messages, or its content: the environment variable `MQ9_KEY`. It needs the
        /// feature `sealed`.
        key: String,
        /// The list of the public keys of other agents, or its content: the environment variable `MQ9_AGENTS`.
        agents: String,
    }
    /// Creates a mailbox: [`Client::mailbox_create`](crate::Client::mailbox_create).
    CreateMailbox, MailboxOptions {
        /// The address. Without a name, the mailbox is private, and the broker creates its address.
        name: String,
        /// The lifetime of the mailbox and its messages; unlimited by default.
        ttl: Duration,
        /// A description.
        desc: String,
        /// Everybody can find the mailbox.
        public: bool,
        /// Only clients that know the complete address can read the mailbox. A mailbox without a name is always private.
        private: bool,
        /// Return the mailbox if it exists. A given option that differs is an error, except `ttl`
        /// and `desc`.
        exist_ok: bool,
        /// "memory": the mailbox disappears when the broker stops.
        storage: String,
        /// The maximum number of deliveries of a message to a group.
        max_deliver: usize,
        /// The mailbox for messages that were delivered too often.
        dead_letter: String,
        /// The default time of leases.
        ack_wait: Duration,
        /// The pause before the second delivery of a message, the third, and so on.
        retry_delay: Durations,
        /// How long a finished task stays. By default 7 days, or until the broker needs its space.
        task_keep: Duration,
        /// How long messages stay that all groups have acknowledged: until_full, until_acked or forever.
        retention: String,
        /// The broker removes a group that no client uses for this time.
        group_keep: Duration,
        /// The name of the agent that the mailbox belongs to.
        agent: String,
        /// The time limit of each attempt. A worker stops its function then, and the attempt has failed.
        attempt_timeout: Duration,
        /// How many messages with one [`fair_key`](SendMessage::fair_key) a group processes at the same time. With 1, they are
        /// strictly in order.
        key_limit: usize,
        /// A task keeps its place of `key_limit` through all of its waits and questions.
        hold_key: bool,
        /// Deliveries per second to each group. It may be below 1.
        rate_limit: f64,
        /// After this many more urgent messages, the broker delivers a less urgent one that waits.
        overtake_limit: usize,
    }
    /// Changes settings of a mailbox: [`Client::mailbox_update`](crate::Client::mailbox_update). With zero, or an empty list or
    /// text, the mailbox has no such setting.
    UpdateMailbox, MailboxSettings {
        /// The maximum number of deliveries of a message to a group.
        max_deliver: usize,
        /// The mailbox for messages that were delivered too often.
        dead_letter: String,
        /// The default time of leases.
        ack_wait: Duration,
        /// The pause before the second delivery of a message, the third, and so on.
        retry_delay: Durations,
        /// See [`CreateMailbox::attempt_timeout`].
        attempt_timeout: Duration,
        /// See [`CreateMailbox::key_limit`].
        key_limit: usize,
        /// See [`CreateMailbox::hold_key`].
        hold_key: bool,
        /// See [`CreateMailbox::rate_limit`].
        rate_limit: f64,
        /// See [`CreateMailbox::overtake_limit`].
        overtake_limit: usize,
        /// See [`CreateMailbox::task_keep`].
        task_keep: Duration,
        /// See [`CreateMailbox::retention`].
        retention: String,
    }
    /// Lists mailboxes: [`Client::mailbox_list`](crate::Client::mailbox_list).
    ListMailboxes, ListOptions {
        /// Only addresses that begin with this text.
        prefix: String,
        /// The maximum number of mailboxes.
        limit: usize,
        /// `next` of the previous page.
        after: String,
    }
    /// Sends a message: [`Client::send`](crate::Client::send), [`Client::submit`](crate::Client::submit),
    /// [`Client::submit_many`](crate::Client::submit_many) and [`RunningTask::send`](crate::RunningTask::send).
    SendMessage, SendOptions {
        /// The urgency: `Normal`.
        priority: Priority,
        /// A new message replaces the older message with the same key.
        key: String,
        /// The pause until the broker delivers the message.
        delay: Duration,
        /// With a delay, the message cancels the one with this key that is still delayed.
        debounce: String,
        /// Return the task with this `msg_id` even if it has another input. Without it, that is the
        /// error `MSG_ID_REUSED`.
        use_existing: bool,
        /// The time after which the message expires. For a task, it is the deadline.
        ttl: Duration,
        /// Words to select messages.
        tags: Strings,
        /// Headers for the receiver.
        headers: Headers,
        /// The idempotency key: the broker stores two sends with the same id as one message. By default, each call has its
        /// own.
        msg_id: String,
        /// Only for a subtask: names it in each run of its parent, so that its payload can differ between runs.
        name: String,
        /// Only for [`Client::signal_or_submit`](crate::Client::signal_or_submit): signals with the same id count once.
        signal_id: String,
        /// The address of a mailbox that gets a copy, so that it contains a whole conversation.
        session: String,
        /// The recipient also gets up to this many bytes of earlier messages of the session:
        /// [`Message::context`](crate::Message::context).
        context: usize,
        /// Sign the payload, and encrypt it for the agent with this name in the list of agents. The error is `NO_KEY` if the
        /// client has no key, or does not know the name. It excludes `context` and a [`capability`](crate::capability).
        seal_for: String,
        /// In a sealed task: the broker may read this message. Such a task needs either this or
        /// `seal_for`.
        plain: bool,
        /// "memory" for a signal that may be lost with the broker, "archive" for a message that the mailbox keeps for years.
        storage: String,
        /// Messages with different fair keys take turns, for example those of different customers.
        fair_key: String,
        /// For a task: its subtasks, and theirs, get its priority unless they name their own. A
        /// subtask with this option also gets the priority of its parent.
        inherit_priority: bool,
        /// The time limit of each attempt. The smaller one of the message and its mailbox applies.
        attempt_timeout: Duration,
        /// The maximum number of attempts. The smaller one of the message and its mailbox applies.
        max_deliver: usize,
        /// The pause before the second attempt, the third, and so on. They replace those of the mailbox.
        retry_delay: Durations,
    }
    /// Sends a signal: [`Task::signal`](crate::Task::signal).
    SendSignal, SignalOptions {
        /// Signals with the same id count once. By default, each call has its own.
        msg_id: String,
    }
    /// Changes when something is due: [`Client::delayed_move`](crate::Client::delayed_move) and
    /// [`Task::move_due`](crate::Task::move_due). It needs exactly one option.
    Move, MoveOptions {
        /// The pause from now on. Zero means at once.
        delay: Duration,
        /// The new time.
        at: SystemTime,
    }
    /// Pauses deliveries: [`Client::mailbox_pause`](crate::Client::mailbox_pause).
    PauseMailbox, PauseOptions {
        /// The status of each task shows this text.
        reason: String,
        /// The pause ends after this time. By default, it has no end.
        duration: Duration,
        /// The pause ends at this time.
        until: SystemTime,
    }
    /// Sets a schedule: [`Client::schedule`](crate::Client::schedule).
    SetSchedule, ScheduleOptions {
        /// The schedule replaces the one with this name. One without a name is "default", and
        /// replaces no other.
        name: String,
        /// The IANA name of the time zone of a cron text: "UTC".
        timezone: String,
        /// What happens with runs whose time has passed while the broker was not available: "once" (the default), "all" or
        /// "skip".
        missed: String,
        /// With "skip", there is no run while the task of the previous one is open. The default is "allow".
        overlap: String,
        /// Each run opens a task.
        task: bool,
        /// The urgency of the messages: `Normal`.
        priority: Priority,
        /// A new message replaces the older message with the same key.
        key: String,
        /// The time after which each message expires. For a task, it is the deadline.
        ttl: Duration,
        /// Words to select messages.
        tags: Strings,
        /// Headers for the receiver.
        headers: Headers,
        /// See [`SendMessage::fair_key`].
        fair_key: String,
        /// See [`SendMessage::inherit_priority`].
        inherit_priority: bool,
        /// See [`SendMessage::attempt_timeout`].
        attempt_timeout: Duration,
        /// See [`SendMessage::max_deliver`].
        max_deliver: usize,
        /// See [`SendMessage::retry_delay`].
        retry_delay: Durations,
    }
    /// Changes one schedule: [`Client::schedule_pause`](crate::Client::schedule_pause),
    /// [`Client::schedule_resume`](crate::Client::schedule_resume) and
    /// [`Client::schedule_remove`](crate::Client::schedule_remove). The error is `NotFound` if it does not exist.
    SelectSchedule, SelectOptions {
        /// The name of the schedule: "default".
        name: String,
    }
    /// Sets a webhook: [`Client::webhook_set`](crate::Client::webhook_set).
    SetWebhook, WebhookOptions {
        /// The secret for the signatures, "whsec_...". Without it, the mailbox keeps its secret, or gets a new one.
        secret: String,
        /// What the broker announces: "mailbox.work_waiting" (the default), and "task.question_asked".
        events: Strings,
        /// The address of the console, which the link to a question needs.
        console_url: String,
    }
    /// Answers a question: [`Task::answer_with`](crate::Task::answer_with).
    Answer, AnswerOptions {
        /// The id of a [`Question`](crate::Question), which can be that of a subtask.
        question: String,
        /// The person for whom this program answers. The broker stores it as a claim of this user, and it grants nothing.
        on_behalf_of: String,
    }
    /// Fetches messages: [`Client::fetch`](crate::Client::fetch).
    Fetch, FetchOptions + worker: String + version: String {
        /// The broker leases the messages to this group. Without it, the broker records nothing.
        group_name: String,
        /// The maximum number of messages: 100.
        num_msgs: usize,
        /// How long the broker waits for the first message: 500 ms.
        max_wait: Duration,
        /// Where a reader or a new group starts: "earliest" (the default), "latest", "from_id" or "from_time".
        deliver: String,
        /// The first id, for "from_id".
        from_id: i64,
        /// The first time, for "from_time".
        from_time: SystemTime,
        /// The group starts again.
        force_deliver: bool,
        /// The tags apply to the whole group: other messages count neither for lag nor retention.
        fixed_tags: bool,
        /// Only messages that have all these tags.
        tags: Strings,
        /// Another member of the group gets the messages after this time: 30 s.
        ack_wait: Duration,
        /// Omit messages that are already leased to this connection.
        hold: bool,
        /// Each message gets a fencing token.
        fence: bool,
    }
    /// Acknowledges messages, or reports another outcome: [`Client::ack`](crate::Client::ack).
    Ack, AckOptions + raised: bool + traceback: String {
        /// "done" (the default), "retry", "release", "dead" or "working".
        outcome: String,
        /// Why the work failed.
        reason: String,
        /// The pause before the next delivery.
        delay: Duration,
        /// The time of the next delivery, instead of `delay`.
        at: SystemTime,
        /// The fencing token of the messages.
        fence: String,
        /// The new time of the lease, for the outcome "working".
        ack_wait: Duration,
        /// Messages that the broker stores in the same commit.
        sends: SendItems,
    }
    /// Returns messages to a group: [`Client::nack`](crate::Client::nack) and [`Message::nack`](crate::Message::nack).
    Nack, NackOptions {
        /// The pause before the next delivery.
        delay: Duration,
        /// Why the work failed. The dead letter contains the last reason.
        reason: String,
    }
    /// Reads stored messages: [`Client::query`](crate::Client::query). A message must match all options.
    Query, QueryOptions {
        /// Only the message with this key.
        key: String,
        /// The maximum number of messages.
        limit: usize,
        /// Only messages with this id or a higher one.
        from_id: i64,
        /// Only messages that are not older.
        since: SystemTime,
        /// Only messages that have all these tags.
        tags: Strings,
    }
    /// Removes an agent from the registry: [`Client::agent_unregister`](crate::Client::agent_unregister).
    Unregister, UnregisterOptions {
        /// The mailbox of the agent.
        mailbox: String,
        /// The name of the agent.
        name: String,
    }
    /// Takes an agent out of routing: [`Client::agent_exclude`](crate::Client::agent_exclude).
    Exclude, ExcludeOptions {
        /// The agent that gets its routed requests and waiting tasks.
        successor: String,
    }
    /// Finds agents: [`Client::agent_discover`](crate::Client::agent_discover).
    Discover, DiscoverOptions {
        /// Compare only words, and not the meaning.
        keywords: bool,
        /// The number of agents in a page: 20.
        limit: usize,
        /// The number of the page: 1.
        page: usize,
        /// Only agents that have all these tags.
        tags: Strings,
        /// Only agents with this status.
        status: String,
        /// Only agents that match at least so well.
        min_score: f64,
        /// Each agent has `match`: the skill, the sentence and the words that match.
        explain: bool,
        /// Whether to include the agents of other clusters.
        clusters: bool,
        /// Only agents that this user has registered.
        owner: String,
        /// Only agents whose card has a signature that the broker trusts.
        verified: bool,
    }
    /// Asks which agent would get a message: [`Client::agent_route`](crate::Client::agent_route).
    Route, RouteOptions {
        /// The conversation of the message, which stays with its agent.
        session: String,
    }
    /// Finds a task: [`Client::find_task`](crate::Client::find_task).
    FindTask, FindOptions {
        /// The agent of a sealed task, as for `submit`.
        seal_for: String,
    }
    /// Waits for a message: [`Client::receive`](crate::Client::receive).
    Receive, ReceiveOptions {
        /// Each message goes to one member of this group: "default".
        group_name: String,
        /// The error is `Timeout` after this time; unlimited by default.
        timeout: Duration,
        /// Messages that are not sealed become dead letters, like those that the client cannot open. It needs a key.
        sealed_only: bool,
    }
    /// Waits for results: [`Task::result`](crate::Task::result) and [`TaskGroup::results`](crate::TaskGroup::results).
    TaskResult, ResultOptions {
        /// The error is `Timeout` after this time; unlimited by default.
        timeout: Duration,
    }
    /// Reads a mailbox as a member of a group: [`Client::consume`](crate::Client::consume) and
    /// [`Client::work`](crate::Client::work).
    Consume, ConsumeOptions {
        /// Each message goes to one member of this group: "default".
        group_name: String,
        /// Where a new group starts: "earliest" (the default), "latest", "from_id" or "from_time".
        deliver: String,
        /// The first id, for "from_id".
        from_id: i64,
        /// The first time, for "from_time".
        from_time: SystemTime,
        /// Only messages that have all these tags.
        tags: Strings,
        /// The group starts again.
        force_deliver: bool,
        /// The tags apply to the whole group: other messages count neither for lag nor retention.
        fixed_tags: bool,
        /// Another member gets the messages of a program that does not respond for this time: 30 s.
        ack_wait: Duration,
        /// Acknowledge a message when the loop requests the next one, or when the function returns: true. Otherwise, the
        /// program calls [`Message::ack`](crate::Message::ack) itself.
        auto_ack: bool,
        /// The maximum number of messages fetched ahead: 250. Slow work is fetched one by one.
        num_msgs: usize,
        /// How long one FETCH waits for messages: 5 s, or 500 ms with `until_empty`.
        max_wait: Duration,
        /// How many calls of a function run at the same time. By default it is one, and a parent whose subtasks are blocked gives up
        /// its place.
        concurrency: usize,
        /// End when no more messages wait for the group, for example in a program that a webhook has started.
        until_empty: bool,
        /// Messages that are not sealed become dead letters, like those that the client cannot open. Without a key, the loop
        /// or the worker ends with `NO_KEY`.
        sealed_only: bool,
        /// Names the code of a worker: `MQ9_WORKER_VERSION`. A paused task continues when a worker of another version connects.
        version: String,
        /// A task pauses at each difference from its journal, also at one that is otherwise a warning.
        strict: bool,
        /// After the first part of live output, parts wait up to 100 ms to share a request: true.
        batch_output: bool,
    }
    /// Replays open tasks: [`Client::check_replay`](crate::Client::check_replay).
    CheckReplay, CheckOptions {
        /// See [`Consume::strict`].
        strict: bool,
    }
    /// Reads all messages of a mailbox: [`Client::watch`](crate::Client::watch).
    Watch, WatchOptions {
        /// Where to start: "earliest" (the default), "latest", "from_id" or "from_time".
        deliver: String,
        /// The first id, for "from_id".
        from_id: i64,
        /// The first time, for "from_time".
        from_time: SystemTime,
        /// Only messages that have all these tags.
        tags: Strings,
    }
    /// Watches agents or public mailboxes: [`Client::agent_watch`](crate::Client::agent_watch).
    WatchRegistry, RegistryOptions {
        /// Only names or addresses that begin with this text.
        prefix: String,
    }
    /// Corrects the input of a task: [`Task::retry_with_input`](crate::Task::retry_with_input).
    RetryWithInput, CorrectionOptions {
        /// Forget the first step with this name, and all later ones. With "", forget all.
        from_step: String,
        /// Repeat the task from the step with this `number` of a [`StoredStep`](crate::StoredStep).
        from_step_number: i64,
        /// Reuse all steps that have finished.
        keep_steps: bool,
    }
    /// Reads the live output of a task: [`Task::stream_with`](crate::Task::stream_with).
    ReadStream, StreamOptions {
        /// Continue behind the item with this [`cursor`](crate::Part::cursor).
        after: String,
        /// Also report the open questions of the task and its subtasks.
        questions: bool,
    }
    /// Starts an agent: [`Client::agent`](crate::Client::agent). Its mailbox keeps the settings that the options do not name.
    StartAgent, AgentOptions {
        /// The address of its mailbox; by default, it is made from the name.
        mailbox: String,
        /// The agent key: only programs with the same key can run the agent and read its mailbox. By default, it is in the
        /// environment variable `MQ9_AGENT_KEY`, or in a file that all programs of this user on this machine share.
        key: String,
        /// More fields for the registry, for example `tags`.
        card: Json,
        /// The name of an earlier version, which is excluded with this agent as its successor.
        replaces: String,
        /// Routing forgets the agent as soon as it stops. For experiments and previews.
        temporary: bool,
        /// See [`CreateMailbox::max_deliver`].
        max_deliver: usize,
        /// See [`CreateMailbox::dead_letter`].
        dead_letter: String,
        /// See [`CreateMailbox::ack_wait`].
        ack_wait: Duration,
        /// See [`CreateMailbox::retry_delay`].
        retry_delay: Durations,
        /// See [`CreateMailbox::attempt_timeout`].
        attempt_timeout: Duration,
        /// See [`CreateMailbox::key_limit`].
        key_limit: usize,
        /// See [`CreateMailbox::hold_key`].
        hold_key: bool,
        /// See [`CreateMailbox::rate_limit`].
        rate_limit: f64,
        /// See [`CreateMailbox::overtake_limit`].
        overtake_limit: usize,
        /// See [`CreateMailbox::task_keep`].
        task_keep: Duration,
        /// See [`CreateMailbox::retention`].
        retention: String,
    }
}

/// Defines calls that also have the filters for tasks. A task must match all of them.
macro_rules! calls_with_filters {
    ($($(#[$doc:meta])* $name:ident, $options:ident { $($own:tt)* })*) => {
        calls! {$(
            $(#[$doc])*
            $name, $options {
                /// States, or "open" for all tasks that have not ended.
                state: Strings,
                /// Only tasks of this session.
                session: String,
                /// Only tasks that have changed since.
                since: SystemTime,
                /// Only tasks that have not changed since.
                until: SystemTime,
                /// Only tasks that were submitted with this id.
                msg_id: String,
                /// Only tasks that have all these tags.
                tags: Strings,
                /// Only tasks with this `waiting_code`, such as "signal" or "paused".
                waiting: String,
                /// Only tasks whose reason contains this text, in any case.
                error: String,
                /// Only tasks of this [`ErrorGroup`](crate::ErrorGroup).
                error_group: String,
                /// Only tasks that have replay warnings.
                warnings: bool,
                $($own)*
            }
        )*}
    };
}

calls_with_filters! {
    /// Lists tasks: [`Client::task_list`](crate::Client::task_list).
    ListTasks, TaskListOptions {
        /// The maximum number of tasks.
        limit: usize,
        /// `next` of the previous page.
        after: String,
    }
    /// Counts tasks: [`Client::task_count`](crate::Client::task_count).
    CountTasks, CountOptions {}
    /// Applies an action to many tasks: [`Client::task_bulk`](crate::Client::task_bulk).
    ChangeTasks, BulkOptions {
        /// Only count the tasks.
        dry_run: bool,
        /// The limit in tasks per second.
        rate: f64,
        /// For "retry": see [`Task::retry_from`](crate::Task::retry_from).
        from_step: String,
        /// For "cancel": the reason of the cancellation.
        reason: String,
    }
}

impl<T> Connect<T> {
    /// A function that returns the token. The client calls it for each login, so it can renew a
    /// token that has expired. It runs on a thread of its own, for up to `connect_timeout`.
    pub fn token_function<F, E>(mut self, function: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + 'static,
        E: Into<Failure>,
    {
        self.options.token_function = Some(Callback(Arc::new(move || {
            let token = function();
            Box::pin(async { token.await.map_err(Into::into) })
        })));
        self
    }

    /// A function that gets the [`Health`] for the first connection, and whenever its `state` or
    /// `last_error` changes. The calls are in order, on a thread of their own.
    pub fn on_connection(mut self, listener: impl Fn(Health) + Send + Sync + 'static) -> Self {
        self.options.on_connection = Some(Callback(Arc::new(listener)));
        self
    }
}

impl<T> Consume<T> {
    /// Start to read. The loop gets its first message, or the function runs in the background.
    pub fn start(self) -> T {
        (self.run)(self.options)
    }
}

impl<T> ReadStream<T> {
    /// Start to read.
    pub fn start(self) -> T {
        (self.run)(self.options)
    }
}

impl<T> WatchRegistry<T> {
    /// Start to watch. The first request waits for the first step of the loop.
    pub fn start(self) -> T {
        (self.run)(self.options)
    }
}

impl<T> Query<Items<T>> {
    /// Start to read.
    pub fn start(self) -> Items<T> {
        (self.run)(self.options)
    }
}

impl<T> Watch<T> {
    /// Start to read.
    pub fn start(self) -> T {
        (self.run)(self.options)
    }
}
