//! Processes messages with the Rust client of mq9, or with async-nats (see ../../consume.py).

use std::env;
use std::error::Error;
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer::pull};
use futures_util::StreamExt;

async fn consume_mq9(
    url: &str,
    mailbox: &str,
    group: &str,
    count: usize,
) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    let client = mq9::connect(url).await?;
    let mut messages = client.consume(mailbox).group_name(group).start();
    let (mut started, mut handled) = (Instant::now(), 0);
    while let Some(message) = messages.next().await.transpose()? {
        if handled == 0 {
            started = Instant::now();
        }
        handled += 1;
        if handled == count {
            message.ack().await?;
            break;
        }
    }
    Ok(started.elapsed())
}

async fn consume_jetstream(
    url: &str,
    stream: &str,
    group: &str,
    count: usize,
) -> Result<Duration, Box<dyn Error + Send + Sync>> {
    let client = jetstream::new(async_nats::connect(url).await?);
    let config = pull::Config {
        durable_name: Some(group.into()),
        ..Default::default()
    }; // with explicit acknowledgements
    let mut messages = client
        .create_consumer_on_stream(config, stream)
        .await?
        .messages()
        .await?;
    let (mut started, mut handled) = (Instant::now(), 0);
    while let Some(message) = messages.next().await.transpose()? {
        if handled == 0 {
            started = Instant::now();
        }
        handled += 1;
        if handled == count {
            message.double_ack().await?;
            break;
        }
        message.ack().await?;
    }
    Ok(started.elapsed())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let arguments: Vec<String> = env::args().collect();
    let (url, name, group, count) = (
        &arguments[1],
        &arguments[3],
        &arguments[4],
        arguments[5].parse()?,
    );
    let elapsed = match arguments[2].as_str() {
        "mq9" => consume_mq9(url, name, group, count).await?,
        _ => consume_jetstream(url, name, group, count).await?,
    };
    println!("{}", elapsed.as_secs_f64());
    Ok(())
}
