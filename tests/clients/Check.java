import java.time.OffsetDateTime;
import java.time.temporal.ChronoUnit;
import java.util.Map;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.JobsApi;
import org.openapitools.client.api.TasksApi;
import org.openapitools.client.model.*;

/** Uses the client that tests/clients/run generates. The argument is the URL of a node. */
public class Check {
    static void expect(boolean ok, String expectation, Object response) {
        if (!ok) throw new AssertionError(expectation + ", but the response is " + response);
    }

    public static void main(String[] args) throws Exception {
        var client = new ApiClient().setBasePath(args[0]).setReadTimeout(60_000);
        client.setUsername("admin");
        client.setPassword(System.getenv("PASSWORD"));
        var tasks = new TasksApi(client);

        var due = OffsetDateTime.now().plusHours(1).truncatedTo(ChronoUnit.SECONDS);
        var callback = new Callback().url("http://127.0.0.1:9000/due");
        var payload = Map.of("order", "17");
        var created = tasks.createTask(new NewTask().key("java/17").due(due).payload(payload).callback(callback)).execute();
        expect(created.getDue().isEqual(due), "the task should be created", created);

        tasks.updateTask(created.getId(), new TaskUpdate().delay("2h")).execute();
        var task = tasks.getTask("key:java/17").execute();
        expect(task.getId().equals(created.getId()) && task.getState() == TaskState.SCHEDULED && task.getDue().isAfter(due),
            "the task should be found by its key", task);
        expect(payload.equals(task.getPayload()), "the update should keep the payload", task);

        var conflicting = new NewTask().key("java/17").onConflict(OnConflict.REJECT).callback(callback);
        var batch = tasks.createTasks(new NewTasks().addTasksItem(conflicting)).execute();
        expect(batch.getResults().get(0).getRejectedItem().getProblem().getCode().equals("conflict"),
            "the batch should reject a key that is in use", batch);

        var jobs = new JobsApi(client);
        var submitted = jobs.createJob(new NewJob().handler("send").resources(new Resources().memoryBytes(8L << 30))).execute();
        var job = jobs.getJob(submitted.getId()).execute();
        expect(job.getResources().getMemoryBytes() == 8L << 30, "a size should have 64 bits", job);

        try {
            expect(false, "an unknown key should be an error", tasks.getTask("key:missing").execute());
        } catch (ApiException error) {
            var problem = Problem.fromJson(error.getResponseBody());
            expect(problem.getCode().equals("not_found"), "the error should be not_found", problem);
        }
        System.out.println("The Java client created and read task " + created.getId());
    }
}
