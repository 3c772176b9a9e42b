"""The collectives between workers. `mixing` has the public calls, such as `dj.mix`.

`axis` has the worker axis and its sums, and `devices` moves arrays, as by `ppermute`.
`gossip` mixes by a topology: `plans` turns mixing matrices into messages, `messages`
sends them, and `weighing` sums what has arrived. `packing` puts small arrays into one
message.
"""
