"""The host of an Azure function app: `python azure_host.py PORT`, in the app's folder.

Microsoft's azure-functions-runtime finds the functions in function_app.py, builds their arguments and calls them.
On Azure, a host written in C# drives it over gRPC. This file replaces that host, and serves

    POST /admin/functions/NAME      calls a timer's function, as the real host does, and returns 202
    POST /queue/QUEUE               calls a queue's function with a message in the queue service's format, and returns
                                    200, or 201 if the function has put the same message into its queue again

Both return 500 if the function raised. The real host fetches messages itself; here `events/router.py` posts them.
This file imports nothing of fedbucket, so it needs only the app's requirements and the runtime.
"""

import asyncio
import base64
import json
import logging
import os
import re
import sys
import uuid
from collections.abc import Coroutine, Mapping
from email.utils import parsedate_to_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import SimpleNamespace
from typing import Any, ClassVar

# Stand-ins for gRPC messages. The runtime only sets and reads their attributes, so plain objects are enough.


class Message:
    """Replaces any message of the protocol, including its `oneof` fields."""

    def __init__(self, **fields: Any) -> None:
        self.__dict__.update(fields)

    def WhichOneof(self, _group: str) -> str | None:
        """Imitate protobuf: return which alternative of a `oneof` is set.

        It is the first field other than `name`: "string" for `Message(string=…)`, "data" for `Message(name=…, data=…)`.
        """
        return next((field for field in vars(self) if field != "name"), None)


class StatusResult(Message):
    Failure, Success, Cancelled = range(3)
    exception: ClassVar = None


BindingInfo = type("BindingInfo", (Message,), {"in": 0, "out": 1, "inout": 2})  # a class body cannot assign to `in`
_PLAIN_MESSAGES = (
    "FunctionLoadResponse",
    "FunctionMetadataResponse",
    "InvocationResponse",
    "ParameterBinding",
    "RpcException",
    "RpcFunctionMetadata",
    "RpcRetryOptions",
    "TypedData",
    "WorkerInitResponse",
    "WorkerMetadata",
)
PROTOCOL = SimpleNamespace(
    StatusResult=StatusResult, BindingInfo=BindingInfo, **dict.fromkeys(_PLAIN_MESSAGES, Message)
)


class App:
    """The function app in the working directory.

    Raises:
        RuntimeError: the runtime could not load the app's functions. The message includes the traceback.
    """

    def __init__(self) -> None:
        import azure_functions_runtime as runtime

        self._runtime = runtime
        self._loop = asyncio.new_event_loop()
        Thread(target=self._loop.run_forever, daemon=True).start()
        runtime.start_threadpool_executor()
        init = Message(capabilities={}, function_app_directory=str(Path.cwd()))
        properties = {"host": "127.0.0.1", "protos": PROTOCOL}
        _require_loaded(self._call_runtime(runtime.worker_init_request, properties, worker_init_request=init))

        indexed = self._call_runtime(runtime.functions_metadata_request, properties={}).function_metadata_results
        self.functions: dict[str, Any] = {function.name: function for function in indexed or []}
        for function in self.functions.values():
            load = Message(function_id=function.function_id, metadata=None)
            _require_loaded(
                self._call_runtime(runtime.function_load_request, properties={}, function_load_request=load)
            )

    def bindings(self, name: str) -> list[dict[str, Any]]:
        """Return a function's trigger and outputs, as function.json would have them."""
        return [json.loads(binding) for binding in self.functions[name].raw_bindings]

    def trigger(self, name: str) -> dict[str, Any]:
        return next(binding for binding in self.bindings(name) if binding["type"].endswith("Trigger"))

    def of_queue(self, queue: str) -> str | None:
        """Return the name of the function that a queue triggers; None if there is none."""
        for name in self.functions:
            queue_name = self.trigger(name).get("queueName", "")
            if _expand_settings(queue_name) == queue:
                return name
        return None

    def call(self, name: str, data: Message, metadata: Mapping[str, Message]) -> list[tuple[str, str]] | None:
        """Call a function; return the messages that it enqueues, as (queue, text).

        If it raises, the error is logged as on Azure, nothing is enqueued, and the result is None.
        """
        invocation = str(uuid.uuid4())
        request = Message(
            invocation_id=invocation,
            function_id=self.functions[name].function_id,
            input_data=[Message(name=self.trigger(name)["name"], data=data)],
            trigger_metadata=metadata,
            trace_context=Message(trace_parent="", trace_state="", attributes={}),
            retry_context=Message(retry_count=0, max_retry_count=0, exception=None),
        )
        response = self._call_runtime(self._runtime.invocation_request, properties={}, invocation_request=request)
        if response.result.status == StatusResult.Success:
            queues = {}
            for binding in self.bindings(name):
                if binding["type"] == "queue":
                    queues[binding["name"]] = _expand_settings(binding["queueName"])
            return [(queues[output.name], output.data.string) for output in response.output_data]
        headline = f"Executed 'Functions.{name}' (Failed, Id={invocation})"
        logging.getLogger(f"Function.{name}").error("%s\n%s", headline, response.result.exception.stack_trace)
        return None

    def _call_runtime(self, handler: Any, properties: Mapping[str, Any], **request: Message) -> Any:
        coroutine: Coroutine[Any, Any, Any] = handler(Message(request=Message(**request), properties=properties))
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


def _require_loaded(response: Any) -> None:
    if response.result.status != StatusResult.Success:
        raise RuntimeError(f"the function app was not loaded: {response.result.exception.stack_trace}")


def _require_extension_bundle(app: App, settings: Mapping[str, Any]) -> None:
    if "extensionBundle" in settings:
        return
    trigger_types = (app.trigger(name)["type"] for name in app.functions)
    if "queueTrigger" in trigger_types:
        raise RuntimeError("host.json: expected an extensionBundle, which Azure's real host needs for queue triggers")


def _expand_settings(text: str) -> str:
    """Expand each %NAME% in a binding to the app setting of that name."""
    return re.sub("%(.+?)%", lambda match: os.environ.get(match[1], ""), text)


# Arguments of functions


def queue_data(message: Mapping[str, Any], encoding: str) -> tuple[str, dict[str, Message]]:
    """Return the text of a queue message, and the trigger metadata that the real host adds."""
    text = message["MessageText"]
    if encoding == "base64":
        text = base64.b64decode(text, validate=True).decode()
    time_fields = {  # from the name in the trigger metadata to the name in the queue message
        "InsertionTime": "InsertionTime",
        "ExpirationTime": "ExpirationTime",
        "NextVisibleTime": "TimeNextVisible",
    }
    metadata = {
        "Id": Message(string=message["MessageId"]),
        "PopReceipt": Message(string=message["PopReceipt"]),
        "QueueTrigger": Message(string=text),
        "DequeueCount": Message(json=json.dumps(message["DequeueCount"])),
    }
    for name, field in time_fields.items():
        timestamp = parsedate_to_datetime(message[field]).isoformat()
        metadata[name] = Message(json=json.dumps(timestamp))
    return text, metadata


# The argument with which a timer's function is called.
TIMER = {"Schedule": {"AdjustForDST": True}, "ScheduleStatus": None, "IsPastDue": False}


# The server


class Handler(BaseHTTPRequestHandler):
    """Handles a POST request by calling the queue function or timer function that its path names."""

    app: ClassVar[App]
    encoding: ClassVar[str]

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        route, _, name = self.path.rpartition("/")
        queue_function = self.app.of_queue(name) if route == "/queue" else None
        if queue_function:
            self._deliver_message(queue_function, name, body)
        elif route == "/admin/functions" and name in self.app.functions:
            enqueued = self.app.call(name, Message(json=json.dumps(TIMER)), metadata={})
            failed = enqueued is None
            self._respond(500 if failed else 202)
        else:
            self.send_error(404, f"no function is called by {self.path}")

    def _deliver_message(self, function: str, queue: str, body: bytes) -> None:
        text, metadata = queue_data(json.loads(body), self.encoding)
        enqueued = self.app.call(function, Message(string=text), metadata)
        if enqueued is None:  # the function raised
            self._respond(500)
        elif not enqueued:
            self._respond(200)
        elif enqueued == [(queue, text)]:
            self._respond(201)
        else:
            self.send_error(501, "this host only lets a function put its triggering message back into the same queue")

    def _respond(self, status: int) -> None:
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_request(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128


class WorkerLog(logging.StreamHandler[Any]):
    """The one handler on the root logger, as in the real worker. Here it writes each record to standard error.

    An app may set its formatter. The runtime's own informational records do not reach an app's log on Azure.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        return record.levelno >= logging.WARNING or not record.name.startswith("azure.functions")


def main() -> None:
    logging.basicConfig(level=logging.INFO, handlers=[WorkerLog()], format="%(message)s")
    packages = Path(".python_packages/lib/site-packages").resolve()  # where Azure unpacks an app's requirements
    sys.path.insert(0, str(packages))
    sys.path.insert(0, str(Path.cwd()))
    if Path("host.json").exists():
        settings = json.loads(Path("host.json").read_text())
    else:
        settings = {}
    Handler.encoding = settings.get("extensions", {}).get("queues", {}).get("messageEncoding", "base64")
    Handler.app = App()
    _require_extension_bundle(Handler.app, settings)
    Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()


if __name__ == "__main__":
    main()
