"""Local clouds: storage emulators, function hosts, and the events between them. They need the extra `emulators`.

Each store and each host is a process on a free loopback port, and ends with the process that started it.
"""
