"""Receives the contacts' events by Microsoft's SDK, unmodified, one contact's session after another.

Run: receive.py, with the connection string in CONNECTION_STRING; it needs azure-servicebus. Each
event is printed, then completed. Ctrl-C ends it. With SERVICEBUS_HOST instead, it reads the
subscription of azure/main.bicep as the user of `az login`; that also needs azure-identity. With
SUBSCRIPTION, it reads that subscription of the topic, as `postrider demo --database` offers it.
"""

import os

from azure.servicebus import NEXT_AVAILABLE_SESSION, ServiceBusClient
from azure.servicebus.exceptions import OperationTimeoutError

HOST = os.environ.get("SERVICEBUS_HOST")
SUBSCRIPTION = os.environ.get("SUBSCRIPTION", "receiver" if HOST else "")


def connect():
    if not HOST:
        return ServiceBusClient.from_connection_string(os.environ["CONNECTION_STRING"])
    from azure.identity import AzureCliCredential

    return ServiceBusClient(HOST, AzureCliCredential())


def open_session(bus):
    # A session that is quiet for a second is given back, for the next contact's turn.
    options = {"session_id": NEXT_AVAILABLE_SESSION, "max_wait_time": 1}
    if SUBSCRIPTION:
        return bus.get_subscription_receiver("contacts", SUBSCRIPTION, **options)
    return bus.get_queue_receiver("contacts", **options)


def receive(bus):
    with open_session(bus) as receiver:
        for message in receiver:
            print(f"{message.session_id}  {message.subject}  {message}", flush=True)
            receiver.complete_message(message)


with connect() as client:
    try:
        while True:
            try:
                receive(client)
            except OperationTimeoutError:
                pass  # No session has an event.
    except KeyboardInterrupt:
        pass
