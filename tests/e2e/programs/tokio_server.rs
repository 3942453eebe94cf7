//! A tokio server that answers each line with the line and its number.
//!
//! Answers depend on the runtime's eventfd, timers, blocking pool and child processes, so a lost wake-up
//! stalls a client.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

async fn serve(mut connection: TcpStream) -> io::Result<()> {
    let (reader, mut writer) = connection.split();
    let mut lines = BufReader::new(reader).lines();
    let mut count = 0;
    while let Some(line) = lines.next_line().await? {
        count += 1;
        let mut answer =
            tokio::task::spawn_blocking(move || format!("{line} {count}\n").into_bytes()).await?;
        match count % 20 {
            5 => tokio::time::sleep(Duration::from_millis(1)).await,
            10 => {
                answer = Command::new("printf")
                    .arg(&*String::from_utf8_lossy(&answer))
                    .output()
                    .await?
                    .stdout
            }
            _ => {}
        }
        writer.write_all(&answer).await?;
    }
    Ok(())
}

fn main() -> io::Result<()> {
    let port = std::env::var("PORT").map_err(io::Error::other)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(3)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind(format!("127.0.0.1:{port}")).await?;
        println!("ready");
        loop {
            let (connection, _) = listener.accept().await?;
            tokio::spawn(async { serve(connection).await.inspect_err(|error| eprintln!("{error}")) });
        }
    })
}
