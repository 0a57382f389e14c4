//! redis-rs. ../../driving.py says what it is asked.
use redis::cluster::ClusterClient;
use redis::sentinel::Sentinel;
use redis::{Client, Commands, RedisResult, Script};
use std::{env, io};

fn answer(connection: &mut impl Commands, verb: &str, number: i64) -> RedisResult<String> {
    match verb {
        "put" => connection.set(format!("square:{number}"), number * number)?,
        "get" => return connection.get(format!("square:{number}")),
        _ => {
            let key = format!("list:{number}");
            let lengths: (i64, i64) = if connection.supports_pipelining() {
                redis::pipe()
                    .atomic()
                    .rpush(&key, "a")
                    .rpush(&key, "b")
                    .query(connection)?
            } else {
                (connection.rpush(&key, "a")?, connection.rpush(&key, "b")?)
            };
            let first: String = Script::new("return redis.call('LPOP', KEYS[1])")
                .key(&key)
                .invoke(connection)?;
            let (_, second): (String, String) = connection.blpop(&key, 1.0)?;
            assert_eq!((lengths, &*first, &*second), ((1, 2), "a", "b"));
        }
    }
    Ok("ok".into())
}

fn serve(mut handle: impl FnMut(&str, i64) -> RedisResult<String>) {
    for line in io::stdin().lines().map(Result::unwrap) {
        let (verb, number) = line.split_once(' ').unwrap();
        match handle(verb, number.parse().unwrap()) {
            Ok(text) => println!("{text}"),
            Err(error) => println!("error {:?}", error.to_string()),
        }
    }
}

fn main() -> RedisResult<()> {
    let ports = env::var("PORTS").unwrap();
    let nodes: Vec<_> = ports
        .split(',')
        .map(|port| format!("redis://127.0.0.1:{port}"))
        .collect();
    match env::var("DOOR").unwrap().as_str() {
        "sentinel" => {
            // The login, as `user:password@`, is for the Sentinels only.
            let prefix = format!("//{}", env::var("SENTINEL_LOGIN").unwrap_or_default());
            let sentinels: Vec<_> = nodes.iter().map(|url| url.replace("//", &prefix)).collect();
            let mut sentinel = Sentinel::build(sentinels)?;
            serve(|verb, number| {
                answer(
                    &mut sentinel.master_for("raftkv", None)?.get_connection()?,
                    verb,
                    number,
                )
            });
        }
        "cluster" => {
            let client = ClusterClient::new(nodes)?;
            let mut connection = client.get_connection()?;
            serve(|verb, number| {
                let result = answer(&mut connection, verb, number);
                if result.as_ref().is_err_and(|error| error.is_io_error()) {
                    // A connection asks for a new map when it is redirected, not when its master is dead.
                    connection = client.get_connection()?;
                }
                result
            });
        }
        _ => {
            let mut connection = Client::open(&*nodes[0])?.get_connection()?;
            serve(|verb, number| answer(&mut connection, verb, number));
        }
    }
    Ok(())
}
