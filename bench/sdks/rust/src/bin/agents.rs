//! Two agents in one process, each with a client of its own (see ../../../agents.py).

use std::env;
use std::error::Error;
use std::io::stdin;
use std::ops::Range;

use mq9::{Client, RunningTask};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

const TOGETHER: usize = 50;

/// One of the loops that run at the same time.
struct Caller {
    client: Client,
    mailbox: String,
    numbers: Range<usize>,                       // it uses one of `TOGETHER`
    arrived: Option<UnboundedReceiver<Vec<u8>>>, // for an exchange
}

impl Caller {
    async fn repeat(mut self) -> Result<Self, mq9::Error> {
        for number in self.numbers.clone().step_by(TOGETHER) {
            let payload = number.to_string();
            if let Some(arrived) = &mut self.arrived {
                self.client.send(&self.mailbox, &payload).await?;
                assert_eq!(arrived.recv().await, Some(payload.into_bytes()));
            } else {
                let task = self.client.submit(&self.mailbox, payload).await?;
                assert_eq!(task.result::<usize>().await?, 2 * number);
            }
        }
        Ok(self)
    }
}

async fn consume(client: Client, mailbox: String, arrived: UnboundedSender<Vec<u8>>) {
    let mut messages = client.consume(&mailbox).group_name("agents").start();
    while let Some(message) = messages.next().await {
        arrived
            .send(message.expect("the consumer runs").payload)
            .expect("the caller runs");
    }
}

async fn double(task: RunningTask) -> Result<usize, mq9::Error> {
    Ok(2 * task.message.json::<usize>()?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().collect();
    let (url, is_exchange, name, count) = (
        &arguments[1],
        arguments[2] == "exchange",
        &arguments[3],
        arguments[4].parse()?,
    );
    let (first, second) = (mq9::connect(url).await?, mq9::connect(url).await?);
    let _worker = (!is_exchange).then(|| {
        second
            .work(&format!("{name}.0"), double)
            .concurrency(TOGETHER)
            .start()
    });
    let mut callers = Vec::new();
    for index in 0..TOGETHER {
        let mailbox = format!("{name}.{}", if is_exchange { index } else { 0 });
        let arrived = is_exchange.then(|| {
            let (sender, receiver) = unbounded_channel();
            tokio::spawn(consume(second.clone(), mailbox.clone(), sender));
            receiver
        });
        callers.push(Caller {
            client: first.clone(),
            mailbox,
            numbers: index..count,
            arrived,
        });
    }
    for line in stdin().lines() {
        line?;
        let running: JoinSet<_> = callers.into_iter().map(Caller::repeat).collect();
        callers = running
            .join_all()
            .await
            .into_iter()
            .collect::<Result<_, _>>()?;
        println!("done");
    }
    Ok(())
}
