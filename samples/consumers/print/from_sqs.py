"""Decodes and prints each event: python3 from_sqs.py QUEUE_URL"""

import base64
import json
import sys

import boto3

sqs, url = boto3.client("sqs"), sys.argv[1]
while messages := sqs.receive_message(
    QueueUrl=url, MaxNumberOfMessages=10, MessageAttributeNames=["All"], WaitTimeSeconds=20
).get("Messages"):
    for message in messages:
        fields = {
            name: value["StringValue"] for name, value in message["MessageAttributes"].items()
        }
        fields |= json.loads(fields.pop("postrider-attributes", "{}"))
        match fields.get("postrider-body"):
            case "base64":
                payload = base64.b64decode(message["Body"])
            case "empty":
                payload = b""
            case _:
                payload = message["Body"].encode()
        print(fields["postrider-id"], repr(fields["postrider-key"]), payload)
        sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
