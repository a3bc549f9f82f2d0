// The AWS SDK for Java, which verifies all MD5 sums: `Client json` is version 2, and `Client query` version 1.

import com.amazonaws.client.builder.AwsClientBuilder.EndpointConfiguration;
import com.amazonaws.services.sqs.AmazonSQS;
import com.amazonaws.services.sqs.AmazonSQSClientBuilder;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Map;
import software.amazon.awssdk.core.SdkBytes;
import software.amazon.awssdk.services.sqs.SqsClient;
import software.amazon.awssdk.services.sqs.model.*;

public class Client {
    static final String BODY = "a\r\n<b>&amp;]]> \u00e9\ud83d\udc15 ";

    public static void main(String[] arguments) {
        if (arguments[0].equals("json")) {
            guide();
            json();
        } else {
            query();
        }
        System.out.println("ok");
    }

    static void check(boolean condition, String what) {
        if (!condition) throw new AssertionError(what);
    }

    static void guide() {
        SqsClient sqs = SqsClient.create();
        String url = sqs.createQueue(r -> r.queueName("emails")).queueUrl();
        sqs.sendMessage(r -> r.queueUrl(url).messageBody("hello"));
        for (Message message : sqs.receiveMessage(r -> r.queueUrl(url).waitTimeSeconds(20)).messages()) {
            System.out.println(message.body());
            sqs.deleteMessage(r -> r.queueUrl(url).receiptHandle(message.receiptHandle()));
        }
    }

    static void json() {
        SqsClient sqs = SqsClient.create();
        String url = sqs.createQueue(r -> r.queueName("java.fifo").attributesWithStrings(Map.of("FifoQueue", "true"))).queueUrl();
        Map<String, MessageAttributeValue> attributes = Map.of(
            "text", MessageAttributeValue.builder().dataType("String.x").stringValue(BODY).build(),
            "Raw", MessageAttributeValue.builder().dataType("Binary").binaryValue(SdkBytes.fromByteArray(new byte[] {0, -1})).build());
        var entry = SendMessageBatchRequestEntry.builder().messageBody(BODY).messageGroupId("g").messageAttributes(attributes);
        var entries = List.of(entry.id("a").messageDeduplicationId("a").build(), entry.id("b").messageDeduplicationId("b").build());
        check(sqs.sendMessageBatch(r -> r.queueUrl(url).entries(entries)).successful().size() == 2, "sent");
        var got = sqs.receiveMessage(r -> r.queueUrl(url).maxNumberOfMessages(10).waitTimeSeconds(20).messageAttributeNames("All")).messages();
        check(got.size() == 2 && got.get(1).body().equals(BODY) && got.get(1).messageAttributes().equals(attributes), "received");
        try {
            sqs.deleteMessage(r -> r.queueUrl(url).receiptHandle("wrong"));
            check(false, "a wrong handle");
        } catch (ReceiptHandleIsInvalidException expected) {
            sqs.deleteQueue(r -> r.queueUrl(url));
        }
        try {
            sqs.getQueueUrl(r -> r.queueName("java.fifo"));
            check(false, "a deleted queue");
        } catch (QueueDoesNotExistException expected) {
            check(expected.awsErrorDetails().errorCode().equals("AWS.SimpleQueueService.NonExistentQueue"), "the code");
        }
    }

    static void query() {
        var endpoint = new EndpointConfiguration(System.getenv("AWS_ENDPOINT_URL_SQS"), "us-east-1");
        AmazonSQS sqs = AmazonSQSClientBuilder.standard().withEndpointConfiguration(endpoint).build();
        String url = sqs.createQueue(new com.amazonaws.services.sqs.model.CreateQueueRequest("old")
            .withAttributes(Map.of("VisibilityTimeout", "600")).withTags(Map.of("a", "<b>"))).getQueueUrl();
        check(sqs.listQueueTags(url).getTags().equals(Map.of("a", "<b>")), "tags");
        check(sqs.listQueues("ol").getQueueUrls().equals(List.of(url)), "the list");
        check(sqs.getQueueAttributes(url, List.of("All")).getAttributes().get("VisibilityTimeout").equals("600"), "attributes");
        var attributes = Map.of(
            "text", new com.amazonaws.services.sqs.model.MessageAttributeValue().withDataType("String").withStringValue(BODY),
            "Raw", new com.amazonaws.services.sqs.model.MessageAttributeValue().withDataType("Binary").withBinaryValue(ByteBuffer.wrap(new byte[] {0, -1})));
        var sent = sqs.sendMessageBatch(url, List.of(
            new com.amazonaws.services.sqs.model.SendMessageBatchRequestEntry("a", BODY).withMessageAttributes(attributes),
            new com.amazonaws.services.sqs.model.SendMessageBatchRequestEntry("b", "x").withDelaySeconds(901)));
        check(sent.getSuccessful().size() == 1 && sent.getFailed().get(0).getSenderFault(), "a partial failure");
        var got = sqs.receiveMessage(new com.amazonaws.services.sqs.model.ReceiveMessageRequest(url)
            .withWaitTimeSeconds(20).withAttributeNames("All").withMessageAttributeNames("All")).getMessages().get(0);
        check(got.getBody().equals(BODY) && got.getMessageAttributes().size() == 2, "received");
        check(got.getAttributes().get("ApproximateReceiveCount").equals("1"), "system attributes");
        var change = new com.amazonaws.services.sqs.model.ChangeMessageVisibilityBatchRequestEntry("a", got.getReceiptHandle());
        check(sqs.changeMessageVisibilityBatch(url, List.of(change.withVisibilityTimeout(60))).getSuccessful().size() == 1, "changed");
        var delete = new com.amazonaws.services.sqs.model.DeleteMessageBatchRequestEntry("a", got.getReceiptHandle());
        check(sqs.deleteMessageBatch(url, List.of(delete)).getSuccessful().size() == 1, "deleted");
        sqs.untagQueue(url, List.of("a"));
        sqs.deleteQueue(url);
        try {
            sqs.getQueueUrl("old");
            check(false, "a deleted queue");
        } catch (com.amazonaws.services.sqs.model.QueueDoesNotExistException expected) {
            check(expected.getRequestId() != null, "the request ID");
        }
    }
}
