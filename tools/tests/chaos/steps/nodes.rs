//! Commands on nodes, and failures that pass.

use unibody_harness::{Signal, each};

use super::{linger, meanwhile, until_served};
use crate::chaos::site::Outcome;
use crate::chaos::world::{World, named};

pub(super) fn any_server(w: &mut World) -> String {
    w.pick(&w.site.servers())
}

/// Ends a node, in good order or not.
pub(super) fn end(w: &mut World, node: &str) {
    let signal = w.pick(&[Signal::KILL, Signal::TERM]);
    w.site.signal(node, signal);
}

pub(super) fn restart(w: &mut World) -> Outcome {
    let node = any_server(w);
    linger(w);
    end(w, &node);
    w.site.start(&node);
    // The second failure meets the recovery from the first.
    linger(w);
    w.site.signal(&node, Signal::KILL);
    w.site.start(&node);
    Ok(())
}

pub(super) fn restart_in_place(w: &mut World) -> Outcome {
    let node = any_server(w);
    w.site.ask(&format!("node upgrade {node}")).map(drop)
}

pub(super) fn kill_all(w: &mut World) -> Outcome {
    let nodes = w.site.servers();
    linger(w);
    nodes.iter().for_each(|node| w.site.signal(node, Signal::KILL));
    nodes.iter().for_each(|node| w.site.start(node));
    until_served(w);
    Ok(())
}

/// The node that has missed more returns first.
pub(super) fn kill_two(w: &mut World) -> Outcome {
    let first = any_server(w);
    end(w, &first);
    meanwhile(w);
    let second = any_server(w);
    w.site.signal(&second, Signal::KILL);
    w.site.start(&first);
    w.watch(std::time::Duration::from_secs(8), |_| false);
    w.site.start(&second);
    Ok(())
}

/// It may be the witness.
pub(super) fn node_down(w: &mut World) -> Outcome {
    let node = w.pick(
        &w.site
            .nodes
            .iter()
            .map(|node| node.name.clone())
            .collect::<Vec<_>>(),
    );
    w.site.signal(&node, Signal::KILL);
    meanwhile(w);
    w.site.start(&node);
    Ok(())
}

pub(super) fn freeze(w: &mut World) -> Outcome {
    let node = any_server(w);
    w.site.signal(&node, Signal::STOP);
    until_served(w);
    // A guest that was just connecting hangs until the node goes on, so nothing here may wait for one.
    linger(w);
    w.site.signal(&node, Signal::CONT);
    Ok(())
}

pub(super) fn maintenance(w: &mut World) -> Outcome {
    let node = any_server(w);
    w.site.require(&format!("node maintenance {node} --wait --force"));
    w.heal();
    w.site.signal(&node, Signal::TERM);
    meanwhile(w);
    w.site.start(&node);
    w.site.require(&format!("node maintenance {node} --off"));
    Ok(())
}

pub(super) fn drain_and_keep(w: &mut World) -> Outcome {
    let node = any_server(w);
    w.site.require(&format!("node drain {node}"));
    meanwhile(w);
    w.site.require(&format!("node drain {node} --off"));
    Ok(())
}

/// Removes a node from the cluster, which ends its process.
pub(super) fn remove(w: &mut World, name: &str) {
    let index = w.site.nodes.iter().position(|node| node.name == name);
    let _process = w.site.nodes.remove(index.unwrap());
    w.site.disks.retain(|disk| disk.node != name);
    w.site.has_lost_disk = true;
    let line = format!("node remove {name} --force");
    w.until_with_room(&line, |w| {
        named(&w.status["nodes"], name).is_null() || w.site.attempt(&line, &["be removed"])
    });
}

pub(super) fn replace_node(w: &mut World) -> Outcome {
    let node = any_server(w);
    w.site.add_server();
    w.site.require(&format!("node drain {node}"));
    meanwhile(w);
    w.until_with_room("the node is drained", |w| {
        each(&w.status["disks"]).all(|disk| disk["node"] != node || disk["replicas"] == 0)
    });
    w.stop_guests();
    remove(w, &node);
    Ok(())
}
