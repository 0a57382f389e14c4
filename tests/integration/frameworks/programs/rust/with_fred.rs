//! fred. ../../driving.py says what it is asked.
use fred::prelude::*;
use std::{env, io};

async fn answer(client: &Client, verb: &str, number: i64) -> Result<String, Error> {
    match verb {
        "put" => {
            client
                .set(
                    format!("square:{number}"),
                    number * number,
                    None,
                    None,
                    false,
                )
                .await?
        }
        "get" => return client.get(format!("square:{number}")).await,
        _ => {
            let key = format!("list:{number}");
            let transaction = client.multi();
            let () = transaction.rpush(&key, "a").await?;
            let () = transaction.rpush(&key, "b").await?;
            let lengths: (i64, i64) = transaction.exec(true).await?;
            let first: String = client
                .eval("return redis.call('LPOP', KEYS[1])", &key, ())
                .await?;
            let (_, second): (String, String) = client.blpop(&key, 1.0).await?;
            assert_eq!((lengths, &*first, &*second), ((1, 2), "a", "b"));
        }
    }
    Ok("ok".into())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let ports = env::var("PORTS").unwrap();
    let nodes: Vec<(&str, u16)> = ports
        .split(',')
        .map(|port| ("127.0.0.1", port.parse().unwrap()))
        .collect();
    let server = match env::var("DOOR").unwrap().as_str() {
        "sentinel" => ServerConfig::new_sentinel(nodes, "raftkv"),
        "cluster" => ServerConfig::new_clustered(nodes),
        _ => ServerConfig::new_centralized(nodes[0].0, nodes[0].1),
    };
    let client = Builder::from_config(Config {
        server,
        ..Config::default()
    })
    .set_policy(ReconnectPolicy::new_constant(0, 100))
    .build()?;
    client.init().await?;
    for line in io::stdin().lines().map(Result::unwrap) {
        let (verb, number) = line.split_once(' ').unwrap();
        match answer(&client, verb, number.parse().unwrap()).await {
            Ok(text) => println!("{text}"),
            Err(error) => println!("error {:?}", error.to_string()),
        }
    }
    Ok(())
}
