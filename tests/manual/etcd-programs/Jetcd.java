import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.Election;
import io.etcd.jetcd.election.LeaderResponse;
import io.etcd.jetcd.election.NoLeaderException;
import io.etcd.jetcd.election.NotLeaderException;
import java.io.File;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;

/** Uses the locks and elections of jetcd, with a client for each URL. Arguments: CA_FILE USER PASSWORD_FILE URL... */
final class Jetcd {
  private static final int PATIENCE_S = 60;
  private static final int INCREMENTS = 25;

  public static void main(String[] arguments) throws Exception {
    // jetcd's threads would keep the program alive after a failure.
    Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      System.exit(1);
    });
    var password = bytes(Files.readString(Path.of(arguments[2])).strip());
    var clients = new ArrayList<Client>();
    for (var url : List.of(arguments).subList(3, arguments.length)) {
      clients.add(Client.builder().endpoints(url).user(bytes(arguments[1])).password(password)
          .authority("127.0.0.1").sslContext(tls -> tls.trustManager(new File(arguments[0]))).build());
    }
    countUnderLock(clients);
    for (int index = 0; index < clients.size(); index++) {
      Client one = clients.get(index);
      Client other = clients.get((index + 1) % clients.size());
      passLock(one, other, bytes("lock" + index));
      elect(one, other, bytes("election" + index));
    }
    System.exit(0);
  }

  /** All clients read and write one counter. Only the lock keeps them from losing an increment. */
  private static void countUnderLock(List<Client> clients) throws Exception {
    await(clients.get(0).getKVClient().put(bytes("counter"), bytes("0")));
    var threads = Executors.newCachedThreadPool();
    var results = clients.stream().map(client -> threads.submit(() -> {
      long lease = lease(client, PATIENCE_S);
      for (int done = 0; done < INCREMENTS; done++) {
        var key = await(client.getLockClient().lock(bytes("counting"), lease)).getKey();
        await(client.getKVClient().put(bytes("counter"), bytes(String.valueOf(counter(client) + 1))));
        await(client.getLockClient().unlock(key));
      }
      return null;
    })).toList();
    for (var result : results) {
      await(result);
    }
    require(counter(clients.get(0)) == INCREMENTS * clients.size(), "no increment is lost");
  }

  private static void passLock(Client one, Client other, ByteSequence name) throws Exception {
    // The wait for this lease is longer than the timeout of an ordinary request.
    long expiring = lease(one, 9);
    var held = await(one.getLockClient().lock(name, expiring)).getKey();
    require(held.equals(await(one.getLockClient().lock(name, expiring)).getKey()), "the owner can lock again");
    await(other.getLockClient().lock(name, lease(other, PATIENCE_S)));
    require(await(other.getKVClient().get(held)).getCount() == 0, "the lock passes on only when its lease has expired");
    require(failure(one.getLockClient().lock(name, expiring)).getMessage().contains("requested lease not found"),
        "an expired lease gets no lock");
  }

  private static void elect(Client one, Client other, ByteSequence name) throws Exception {
    Election first = one.getElectionClient();
    Election second = other.getElectionClient();
    require(failure(first.leader(name)) instanceof NoLeaderException, "a new election has no leader");
    var observed = observe(second, name);
    var leader = await(first.campaign(name, lease(one, PATIENCE_S), bytes("first"))).getLeader();
    expect(observed, "first");
    long lease = lease(other, PATIENCE_S);
    var waiting = second.campaign(name, lease, bytes("second"));
    await(first.proclaim(leader, bytes("changed")));
    expect(observed, "changed");
    require(await(second.leader(name)).getKv().getValue().equals(bytes("changed")), "the leader has its new value");
    SECONDS.sleep(1);
    require(!waiting.isDone(), "the second candidate waits");
    await(first.resign(leader));
    await(waiting);
    expect(observed, "second");
    require(failure(first.proclaim(leader, bytes("late"))) instanceof NotLeaderException, "a former leader cannot proclaim");
    await(other.getLeaseClient().revoke(lease));
    require(failure(first.leader(name)) instanceof NoLeaderException, "the leadership ends with its lease");
  }

  private static BlockingQueue<String> observe(Election election, ByteSequence name) {
    var values = new LinkedBlockingQueue<String>();
    election.observe(name, new Election.Listener() {
      @Override
      public void onNext(LeaderResponse response) {
        values.add(response.getKv().getValue().toString(UTF_8));
      }

      @Override
      public void onError(Throwable error) {
        values.add(error.toString());
      }

      @Override
      public void onCompleted() {
        values.add("the end of the stream");
      }
    });
    return values;
  }

  private static void expect(BlockingQueue<String> observed, String value) throws InterruptedException {
    var found = observed.poll(PATIENCE_S, SECONDS);
    require(value.equals(found), "the observer sees " + value + ", and not " + found);
  }

  private static int counter(Client client) throws Exception {
    return Integer.parseInt(await(client.getKVClient().get(bytes("counter"))).getKvs().get(0).getValue().toString(UTF_8));
  }

  private static long lease(Client client, int seconds) throws Exception {
    return await(client.getLeaseClient().grant(seconds)).getID();
  }

  private static <T> T await(Future<T> call) throws Exception {
    return call.get(PATIENCE_S, SECONDS);
  }

  private static Throwable failure(Future<?> call) throws Exception {
    try {
      throw new AssertionError("the call has succeeded: " + await(call));
    } catch (ExecutionException error) {
      return error.getCause();
    }
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  private static void require(boolean holds, String what) {
    if (!holds) {
      throw new AssertionError("this does not hold: " + what);
    }
  }
}
