//! What only programs in Rust do with sealed messages. sdk/conformance/test_documents.py starts the broker for this test.

#![cfg(feature = "sealed")]

use std::{env, fs, process};

use mq9::{Error, RunningTask};

const KEY: &str = "tester \
    mq9key_Yuvkh7836Uk1ZUj9GHVJwkzAorkbbynBb3ZYiN_9EhF1p472dKRHXtl83jypX3_xsgSMcITiNx_7y1dOk\
    RGL898OAkUznsLm0jjaammnQSI2LYsOyGZvC3SX9r4Iqw8x4c3IiOFoo2VDlU7nUGbsvJTEMgYZJsSOs29FhOKDl\
    OZ_hOyiKUB5r6Aw7q5DqR_yzi_FglotZPIHt0GNO_v-Fks8AimTPAKGBCkKRzp-2Cr7q3VCwEXU7usuxvCHwRrg";

#[tokio::test]
async fn errors_and_debug_output_have_no_content() {
    let client = mq9::connect("").key(KEY).await.unwrap();
    let address = client.mailbox_create().await.unwrap().address;
    let _worker = client
        .work(&address, async |task: RunningTask| {
            task.message.value::<String>()
        })
        .start();
    let task = client
        .submit(&address, "\"confidential\"")
        .seal_for("tester")
        .await
        .unwrap();
    let message = client.query(&address).await.unwrap().remove(0);
    for failure in [
        message.value::<i64>(),
        message.json::<i64>(),
        task.result::<i64>().await,
    ]
    .map(Result::unwrap_err)
    {
        assert_eq!(
            failure.to_string(),
            "invalid request: the sealed value does not fit the type i64 (INVALID_REQUEST)"
        );
    }
    assert!(
        message.text().contains("confidential") && !format!("{message:?}").contains("confidential")
    );
    assert!(!format!("{:?}", task.status().await.unwrap()).contains("confidential"));
}

#[tokio::test]
async fn key_file_of_powershell() {
    let path = env::temp_dir().join(format!("mq9-{}.key", process::id()));
    fs::write(
        &path,
        format!("\u{feff}{KEY}\r\n")
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>(),
    )
    .unwrap();
    let client = mq9::connect("").key(path.to_str().unwrap()).await;
    fs::remove_file(path).unwrap();
    let client = client.unwrap();
    let address = client.mailbox_create().await.unwrap().address;
    client.send(&address, "x").seal_for("tester").await.unwrap();
    assert_eq!(client.receive(&address).await.unwrap().sender, "tester");
}

#[tokio::test]
async fn mistakes_are_errors() {
    let client = mq9::connect("").await.unwrap();
    let address = client.mailbox_create().await.unwrap().address;
    assert_eq!(
        client
            .send(&address, "x")
            .seal_for("")
            .await
            .unwrap_err()
            .code(),
        "NO_KEY"
    );
    let bare_key = KEY.split_once("mq9key_").unwrap().1;
    assert!(
        mq9::connect("")
            .key(bare_key)
            .await
            .is_err_and(|failure| !failure.to_string().contains(bare_key))
    );
    let worker = client
        .work(&address, async |_| Ok::<_, Error>(()))
        .sealed_only(true)
        .start();
    assert_eq!(worker.wait().await.unwrap_err().code(), "NO_KEY");
}
