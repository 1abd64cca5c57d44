"""The same as a peer of a hivemind swarm."""

import hivemind
import torch

from benchmarks.own_programs.work import BATCH, LEARNING_RATE, MEMBERS, Work


def main() -> None:
    """Train, and keep the result."""
    work = Work.given()
    model = work.model()
    dht = hivemind.DHT(
        host_maddrs=[work.swarm_address()], initial_peers=work.swarm_peers(), start=True
    )
    work.meet(dht.get_visible_maddrs())
    optimizer = hivemind.Optimizer(
        dht=dht,
        run_id="text",
        batch_size_per_step=BATCH,
        target_batch_size=MEMBERS * work.local_steps * BATCH,
        optimizer=torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE),
        use_local_updates=True,
        matchmaking_time=5.0,
        averaging_timeout=60.0,
        state_averaging_compression=hivemind.compression.Float16Compression(),
    )
    for batch in work.batches():
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    work.wait_for_all("done")
    optimizer.shutdown()
    dht.shutdown()
    work.keep(model)


if __name__ == "__main__":
    main()
